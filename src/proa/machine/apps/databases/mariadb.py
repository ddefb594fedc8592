"""Dump a MariaDB or MySQL server with its users, and load the dump into a new one."""

from __future__ import annotations

import re
import secrets
import shlex
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field

from proa.machine.apps.databases.servers import CHECK_SECONDS, Plan, Server
from proa.machine.apps.errors import AppError
from proa.machine.system import disk

EXCLUDED = ("*",)
KEPT = ("*.cnf", "*.pem", "*_upgrade_info", ".*_initialized")
"""Patterns in the data directory. The dump replaces the first, except for the second."""

_SYSTEM_DATABASES = ("mysql", "information_schema", "performance_schema", "sys")
_QUERY = "SELECT @@version, @@basedir, @@lower_case_table_names, @@innodb_page_size"
_CHECKS = """\
SELECT concat('CHECK TABLE `', replace(table_schema, '`', '``'), '`.`',
    replace(table_name, '`', '``'), '`')
FROM information_schema.tables WHERE engine IN ('InnoDB', 'MyISAM', 'Aria')
    AND table_schema NOT IN ('information_schema', 'performance_schema', 'sys')"""
_CHECKS_AT_ONCE = 200
_DUMP_OPTIONS = (
    *("--single-transaction", "--routines", "--events", "--triggers", "--hex-blob", "--comments"),
    *("--no-tablespaces", "--default-character-set=utf8mb4", "--max-allowed-packet=1G"),
)
_TIME_ZONES = """\
if convert=$(command -v mariadb-tzinfo-to-sql || command -v mysql_tzinfo_to_sql); then
    [ ! -d /usr/share/zoneinfo ] || "$convert" /usr/share/zoneinfo 2> /dev/null < /dev/null |
        client mysql > /dev/null
fi
"""
# MariaDB 11 has only the new names, and MySQL only the old ones.
_EITHER = 'program=$(command -v "$0" || command -v "$1") && shift && exec "$program" "$@"'


@dataclass(frozen=True)
class _Login:
    server: Server
    user: str
    password: str = field(repr=False)

    @property
    def variables(self) -> dict[str, str]:
        return {"MYSQL_PWD": self.password}

    def words(self, new_name: str, old_name: str) -> tuple[str, ...]:
        socket = (word for word in self.server.arguments if word.startswith("--socket="))
        options = (f"--user={self.user}", "--host=localhost", "--protocol=socket", *socket)
        return ("sh", "-c", _EITHER, new_name, old_name, *options)

    def ask(self, query: str) -> list[str]:
        """Return the rows of an answer."""
        options = ("--batch", "--raw", "--skip-column-names", "--default-character-set=utf8mb4")
        words = (*self.words("mariadb", "mysql"), *options, f"--execute={query}")
        result = self.server.run(*words, variables=self.variables, user="0")
        if result.returncode != 0:
            hint = "MARIADB_ROOT_PASSWORD or MYSQL_ROOT_PASSWORD must be the password of root"
            message = f"cannot log in to the database in {self.server.container}"
            raise AppError(message, hint=hint, output=result.stderr)
        return result.stdout.splitlines()


def plan(server: Server) -> Plan:
    """Return how to dump a server."""
    login, answer = _log_in(server)
    return _plan(login, *answer.split("\t"))


def damage(server: Server) -> str:
    """Return what is damaged in a server, or "". Raises :class:`AppError` if it cannot log in."""
    login, _ = _log_in(server)
    statements = login.ask(_CHECKS)
    words = (*login.words("mariadb", "mysql"), "--batch", "--default-character-set=utf8mb4")
    for start in range(0, len(statements), _CHECKS_AT_ONCE):
        option = "--execute=" + ";".join(statements[start : start + _CHECKS_AT_ONCE])
        result = server.run(
            *words, option, variables=login.variables, user="0", seconds=CHECK_SECONDS
        )
        errors = [row for row in result.stdout.splitlines() if "\terror\t" in row.lower()]
        if errors or result.returncode != 0:
            return "\n".join([*errors, result.stderr]).strip() or "CHECK TABLE has failed"
    return ""


def _log_in(server: Server) -> tuple[_Login, str]:
    """Log in as root, or as the application's user if root's password is random."""
    root_passwords = server.settings("MARIADB_ROOT_PASSWORD", "MYSQL_ROOT_PASSWORD")
    logins = [_Login(server, "root", password) for password in (*root_passwords, "")]
    for user in server.settings("MARIADB_USER", "MYSQL_USER"):
        passwords = server.settings("MARIADB_PASSWORD", "MYSQL_PASSWORD")
        logins += [_Login(server, user, password) for password in passwords]
    errors = []
    for login in logins:
        try:
            answer = login.ask(_QUERY)
        except AppError as error:
            errors.append(error)
        else:
            return login, answer[0]
    raise errors[0]


def _plan(login: _Login, version: str, base: str, lower_case: str, page_size: str) -> Plan:
    is_mariadb = "mariadb" in version.lower()
    options = [*_DUMP_OPTIONS] if is_mariadb else [*_DUMP_OPTIONS, "--set-gtid-purged=OFF"]
    if login.user == "root":
        options.append("--all-databases")
        sql = ""
    else:
        options += ["--databases", "--", *_own_databases(login)]
        sql = "".join(f"{statement};\n" for statement in _accounts(login, is_mariadb=is_mariadb))
    words = (*login.words("mariadb-dump", "mysqldump"), *options)
    settings = (
        f"--basedir={base}",
        f"--lower-case-table-names={lower_case}",
        f"--innodb-page-size={page_size}",
    )
    return Plan(
        command=login.server.command(*words, variables=login.variables, user="0"),
        variables=login.variables,
        end_marker="Dump completed",
        facts={
            "flavour": "mariadb" if is_mariadb else "mysql",
            "server": shlex.join(settings),
            "sql": sql,
        },
    )


def _own_databases(login: _Login) -> list[str]:
    """Return the databases of a user. Raise :class:`AppError` if the server has others."""
    visible = [name for name in login.ask("SHOW DATABASES") if name not in _SYSTEM_DATABASES]
    for directory in disk.listing(login.server.path):
        name = re.sub("@([0-9a-f]{4})", lambda match: chr(int(match[1], 16)), directory.name)
        if name in (*visible, *_SYSTEM_DATABASES) or name[0] in "#." or not directory.is_dir():
            continue
        if any(file.name != "db.opt" for file in disk.listing(directory)):
            raise AppError(
                f"only root can dump all databases in {login.server.container}",
                hint="set MARIADB_ROOT_PASSWORD or MYSQL_ROOT_PASSWORD to the password of root",
            )
    return visible


def _accounts(login: _Login, *, is_mariadb: bool) -> Iterator[str]:
    """Yield the statements that create the accounts which only root could have dumped."""
    name, _, host = login.ask("SELECT CURRENT_USER()")[0].rpartition("@")
    yield f"CREATE USER {_text(name)}@{_text(host)} IDENTIFIED BY {_text(login.password)}"
    yield from login.ask("SHOW GRANTS")
    # The official image's health check logs in with this file.
    file = f"{login.server.directory}/.my-healthcheck.cnf"
    settings = login.server.run("cat", file, variables={}, user="0").stdout
    if match := re.search("^password=(.*)$", settings, re.MULTILINE):
        for address in ("localhost", "127.0.0.1", "::1"):
            yield f"CREATE USER healthcheck@{_text(address)} IDENTIFIED BY {_text(match[1])}"
    # A new server's root has no password, and the old one's was random.
    password = _text(secrets.token_urlsafe(24))
    if is_mariadb:
        yield "DROP USER IF EXISTS root@'127.0.0.1', root@'::1'"
    yield f"ALTER USER root@localhost IDENTIFIED BY {password}"


def _text(value: str) -> str:
    """Return a string literal of SQL."""
    return "'" + value.replace("\\", "\\\\").replace("'", "''") + "'"


def load_script(facts: Mapping[str, str]) -> str:
    """Return a script that makes a server in $NEW, and runs the statements of its input there."""
    settings = f'--no-defaults --datadir="$NEW" {facts["server"]} $as_root'
    if facts["flavour"] == "mariadb":
        install = '"$(command -v mariadb-install-db || command -v mysql_install_db)"'
        options = "--auth-root-authentication-method=normal --skip-test-db --skip-name-resolve"
        create = f"{install} {settings} {options}"
        without_log = ""
    else:
        create = f'"$SERVER" {settings} --initialize-insecure'
        without_log = "--skip-log-bin"
    # Only root's dump has the time zones, which the official entrypoints load.
    time_zones = _TIME_ZONES if facts["sql"] else ""
    return f"""\
[ "$(id -u)" != 0 ] || as_root=--user=root
fail() {{ cat "$SCRATCH/log"; exit 1; }}
{create} > "$SCRATCH/log" 2>&1 < /dev/null || fail
"$SERVER" {settings} {without_log} --skip-networking --socket="$SCRATCH/socket" \\
    --pid-file="$SCRATCH/pid" --max-allowed-packet=1G --event-scheduler=OFF \\
    --innodb-flush-log-at-trx-commit=0 > "$SCRATCH/log" 2>&1 &
server=$!
client() {{
    "$(command -v mariadb || command -v mysql)" --no-defaults --user=root --host=localhost \\
        --socket="$SCRATCH/socket" --max-allowed-packet=1G --default-character-set=utf8mb4 "$@"
}}
until client --execute='DO 0' 2> /dev/null < /dev/null; do
    kill -0 "$server" || fail
    sleep 1
done
{time_zones}client --binary-mode > /dev/null
kill "$server"
wait "$server" || fail
"""


def statements(dump: Iterable[bytes], facts: Mapping[str, str]) -> Iterator[bytes]:
    """Yield the lines of a dump, and then the accounts that it lacks."""
    yield from dump
    yield facts["sql"].encode()
