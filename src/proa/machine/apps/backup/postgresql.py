"""Dump a PostgreSQL server with all databases and roles, and load the dump into a new one."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from proa.machine.apps.backup.servers import Plan, Server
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
    'checksums', current_setting('data_checksums') = 'on',
    'settings', (SELECT json_object_agg(name, setting) FROM pg_settings
        WHERE name IN ('shared_preload_libraries', 'cron.database_name')))
FROM pg_database template, pg_roles WHERE datname = 'template1' AND pg_roles.oid = 10"""

_EMPTY_PATH = b"SELECT pg_catalog.set_config('search_path', '', false);\n"
_USUAL_PATH = b"SELECT pg_catalog.set_config('search_path', 'pg_catalog, public', false);\n"


def plan(server: Server) -> Plan:
    """Log in with what the container knows, as a superuser if possible."""
    pid_file = server.run("cat", f"{server.directory}/postmaster.pid", variables={}).stdout
    lines = dict(enumerate(pid_file.split("\n"), start=1))
    port = lines.get(4) or "5432"
    socket_directory = lines.get(5) or "localhost"
    address = (f"--host={socket_directory}", f"--port={port}", "--no-password")
    passwords = server.settings(*_PASSWORDS) or [""]
    fallback = None
    errors = ""
    for user in dict.fromkeys([*server.settings(*_USERS), "postgres"]):
        for password in passwords:
            variables = {"PGUSER": user, "PGPASSWORD": password}
            query = ("psql", *address, "-XAt", "--dbname=template1", f"--command={_QUERY}")
            done = server.run(*query, variables=variables)
            errors = errors or done.stderr
            if done.returncode != 0:
                continue
            answer = json.loads(done.stdout)
            if answer["is_superuser"]:
                return _plan(server, address, variables, answer)
            fallback = fallback or _plan(server, address, variables, answer)
            break
    if fallback is None:
        hint = "POSTGRES_USER and POSTGRES_PASSWORD must be a superuser's login"
        message = f"cannot log in to PostgreSQL in {server.container}"
        raise AppError(message, hint=hint, output=errors)
    return fallback


def _plan(
    server: Server, address: tuple[str, ...], variables: dict[str, str], answer: Mapping[str, Any]
) -> Plan:
    options = ["--no-tablespaces", "--lock-wait-timeout=10min"]
    facts = {
        "owner": answer["owner"],
        "quoted_owner": answer["quoted_owner"],
        "initdb": shlex.join(_initdb_options(answer)),
        "server": shlex.join(_server_options(answer["settings"] or {})),
        "sql": "",
    }
    if not answer["is_superuser"]:
        options.append("--no-role-passwords")
        password = variables["PGPASSWORD"].replace("'", "''")
        facts["sql"] = f"ALTER ROLE {answer['user']} PASSWORD '{password}';\n"
    return Plan(
        command=server.command("pg_dumpall", *address, *options, variables=variables),
        variables=variables,
        last_words="PostgreSQL database cluster dump complete",
        facts=facts,
    )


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
pg_ctl stop --wait --timeout=3600 --silent --pgdata="$NEW"
rm "$NEW"/*.conf
"""


def statements(dump: Iterable[bytes], facts: Mapping[str, str]) -> Iterator[bytes]:
    """Yield the lines of a dump so that a new server takes all of them without an error."""
    existing_role = f"CREATE ROLE {facts['quoted_owner']};\n".encode()
    is_header = True
    is_new_database = False
    for line in dump:
        if is_header and line == existing_role:
            is_header = False
        elif is_new_database and line == _EMPTY_PATH:
            # Functions in indexes, such as those of earthdistance, expect their schema in the path.
            is_new_database = False
            yield _USUAL_PATH
        else:
            is_new_database = is_new_database or line.startswith(b"\\connect ")
            yield line
    yield facts["sql"].encode()
