"""Dump a PostgreSQL server with all databases and roles, and load the dump into a new one."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any

from proa.machine.apps.databases.servers import CHECK_SECONDS, Plan, Server
from proa.machine.apps.errors import AppError

EXCLUDED = ("base", "global", "pg_*", "PG_VERSION", "postmaster.*", "*.signal", "backup_label*")
KEPT = ("*.conf",)
"""Patterns in the data directory. The dump replaces the first, except for the second."""

# The official image's names, and Bitnami's.
_USERS = ("POSTGRES_USER", "POSTGRESQL_USERNAME", "POSTGRESQL_USER", "POSTGRES_USERNAME", "PGUSER")
_PASSWORDS = (
    "POSTGRES_PASSWORD",
    "POSTGRESQL_POSTGRES_PASSWORD",
    "POSTGRES_POSTGRES_PASSWORD",
    "POSTGRESQL_PASSWORD",
    "PGPASSWORD",
)
_QUERY = """\
SELECT json_build_object(
    'is_superuser', current_setting('is_superuser') = 'on',
    'user', quote_ident(current_user),
    'owner', rolname,
    'quoted_owner', quote_ident(rolname),
    'encoding', pg_encoding_to_char(encoding),
    'template', row_to_json(template),
    'databases', (SELECT json_agg(datname) FROM pg_database WHERE datallowconn),
    'checksums', current_setting('data_checksums') = 'on',
    'settings', (SELECT json_object_agg(name, setting) FROM pg_settings
        WHERE name IN ('shared_preload_libraries', 'cron.database_name')))
FROM pg_database template, pg_roles WHERE datname = 'template1' AND pg_roles.oid = 10"""

_EXTENSIONS = "SELECT json_object_agg(extname, extversion) FROM pg_extension"
_CREATE_EXTENSION = re.compile(rb'CREATE EXTENSION IF NOT EXISTS "?([\w-]+)"? WITH SCHEMA [^$]*;\n')
# A dump names no versions, but the tables of some extensions load only into the same one.
_IN_ITS_VERSION = """\
DO $proa$ DECLARE wanted text := {versions}::json -> current_database()::text ->> '{name}'; BEGIN
IF (SELECT count(*) FROM pg_available_extension_versions WHERE name = '{name}' AND version = wanted)
    > 0 THEN EXECUTE $sql${statement} VERSION $sql$ || quote_literal(wanted); END IF;
END $proa$;
"""

_EMPTY_PATH = b"SELECT pg_catalog.set_config('search_path', '', false);\n"
_USUAL_PATH = b"SELECT pg_catalog.set_config('search_path', 'pg_catalog, public', false);\n"


@dataclass(frozen=True)
class _Login:
    server: Server
    address: tuple[str, ...]
    variables: Mapping[str, str] = field(repr=False)

    def ask(self, query: str, database: str = "template1") -> Any:
        """Return the answer to a query for JSON, or raise :class:`AppError`."""
        words = ("psql", *self.address, "-XAt", f"--command={query}")
        result = self.server.run(*words, variables={**self.variables, "PGDATABASE": database})
        if result.returncode != 0:
            hint = "POSTGRES_USER and POSTGRES_PASSWORD must be a superuser's login"
            message = f"cannot log in to PostgreSQL in {self.server.container}"
            raise AppError(message, hint=hint, output=result.stderr)
        return json.loads(result.stdout.strip() or "null")


def _log_in(server: Server) -> tuple[_Login, Mapping[str, Any]]:
    """Log in with what the container knows, as a superuser if possible. Describe the server."""
    pid_file = server.run("cat", f"{server.directory}/postmaster.pid", variables={}).stdout
    lines = dict(enumerate(pid_file.split("\n"), start=1))
    port = lines.get(4) or "5432"
    socket_directory = lines.get(5) or "localhost"
    address = (f"--host={socket_directory}", f"--port={port}", "--no-password")
    passwords = server.settings(*_PASSWORDS) or [""]
    own_user = server.run("id", "-un", variables={}).stdout.split()
    accepted = []
    errors = []
    for user in dict.fromkeys([*server.settings(*_USERS), "postgres", *own_user[:1]]):
        for password in passwords:
            login = _Login(server, address, {"PGUSER": user, "PGPASSWORD": password})
            try:
                accepted.append((login, login.ask(_QUERY)))
            except AppError as error:
                errors.append(error)
                continue
            if accepted[-1][1]["is_superuser"]:
                return accepted[-1]
            break
    if not accepted:
        raise errors[0]
    return accepted[0]


def plan(server: Server) -> Plan:
    """Return how to dump a server."""
    login, answer = _log_in(server)
    options = ["--no-tablespaces", "--lock-wait-timeout=4min"]
    extensions = {name: login.ask(_EXTENSIONS, name) for name in answer["databases"]}
    facts = {
        "owner": answer["owner"],
        "quoted_owner": answer["quoted_owner"],
        "initdb": shlex.join(_initdb_options(answer)),
        "server": shlex.join(_server_options(answer["settings"] or {})),
        "extensions": json.dumps(extensions),
        "sql": "",
    }
    if not answer["is_superuser"]:
        options.append("--no-role-passwords")
        password = _text(login.variables["PGPASSWORD"])
        facts["sql"] = f"ALTER ROLE {answer['user']} PASSWORD {password};\n"
    return Plan(
        command=server.command("pg_dumpall", *login.address, *options, variables=login.variables),
        variables=login.variables,
        end_marker="PostgreSQL database cluster dump complete",
        facts=facts,
    )


def damage(server: Server) -> str:
    """Return what is damaged in a *copy* of a server, or "". This changes its databases.

    Raises :class:`AppError` if it cannot log in.
    """
    login, answer = _log_in(server)
    available = "SELECT count(*) FROM pg_available_extensions WHERE name = 'amcheck'"
    has_program = server.run("pg_amcheck", "--version", variables={}).returncode == 0
    # It reads every row. Without --no-sync, it fails to flush /dev/null.
    checks: list[tuple[str, ...]] = [
        ("pg_dumpall", "--no-role-passwords", "--no-sync", "--file=/dev/null")
    ]
    if has_program and answer["is_superuser"] and login.ask(available):
        checks.append(("pg_amcheck", "--all", "--install-missing"))
    for words in checks:
        result = server.run(
            *words, *login.address, variables=login.variables, seconds=CHECK_SECONDS
        )
        if result.returncode != 0:
            return (result.stdout + result.stderr).strip() or f"{words[0]} has failed"
    return ""


def _text(value: str) -> str:
    """Return a string literal of SQL."""
    return "'" + value.replace("'", "''") + "'"


def _initdb_options(answer: Mapping[str, Any]) -> Iterator[str]:
    template = answer["template"]
    yield f"--encoding={answer['encoding']}"
    yield f"--lc-collate={template['datcollate']}"
    yield f"--lc-ctype={template['datctype']}"
    if provider := {"i": "icu", "b": "builtin"}.get(template.get("datlocprovider")):
        yield f"--locale-provider={provider}"
        yield f"--{provider}-locale={template.get('datlocale') or template['daticulocale']}"
    if answer["checksums"]:
        yield "--data-checksums"


def _server_options(settings: Mapping[str, str]) -> Iterator[str]:
    for name, value in settings.items():
        yield f"--{name}={value}"
    if "timescaledb" in settings.get("shared_preload_libraries", ""):
        yield "--timescaledb.restoring=on"


def load_script(facts: Mapping[str, str]) -> str:
    """Return a script that makes a server in $NEW, and runs the statements of its input there."""
    owner = shlex.quote(facts["owner"])
    private = "--listen_addresses= --unix_socket_directories=$SCRATCH --port=5432 --fsync=off"
    return f"""\
initdb --pgdata="$NEW" --username={owner} --auth=trust --no-sync {facts["initdb"]} > /dev/null
pg_ctl start --wait --silent --pgdata="$NEW" --log="$SCRATCH/log" \\
    --options="{private} "{shlex.quote(facts["server"])} || {{ cat "$SCRATCH/log"; exit 1; }}
psql -X --quiet --host="$SCRATCH" --port=5432 --username={owner} --dbname=postgres \\
    --set=ON_ERROR_STOP=1 --output=/dev/null
vacuumdb --all --analyze-only --quiet --host="$SCRATCH" --port=5432 --username={owner} || true
pg_ctl stop --wait --timeout=3600 --silent --pgdata="$NEW"
rm "$NEW"/*.conf
"""


def statements(dump: Iterable[bytes], facts: Mapping[str, str]) -> Iterator[bytes]:
    """Yield the lines of a dump so that a new server takes all of them without an error."""
    existing_role = f"CREATE ROLE {facts['quoted_owner']};\n".encode()
    is_header = True
    is_new_database = False
    is_rows = False
    for line in dump:
        if is_rows:
            is_rows = line != b"\\.\n"
            yield line
        elif "extensions" in facts and (match := _CREATE_EXTENSION.fullmatch(line)):
            yield _IN_ITS_VERSION.format(
                versions=_text(facts["extensions"]),
                name=match[1].decode(),
                statement=line.decode().removesuffix(";\n"),
            ).encode()
            yield line
        elif is_header and line == existing_role:
            is_header = False
        elif is_new_database and line == _EMPTY_PATH:
            # Functions in indexes, such as those of earthdistance, expect their schema in the path.
            is_new_database = False
            yield _USUAL_PATH
        else:
            is_rows = line.startswith(b"COPY ") and line.endswith(b" FROM stdin;\n")
            is_new_database = is_new_database or line.startswith(b"\\connect ")
            yield line
    yield facts["sql"].encode()
