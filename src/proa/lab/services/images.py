"""Make container images from Debian's packages, for labs that cannot reach a public registry.

They take the variables and use the paths of the official images. Each has BusyBox as its shell.
"""

from __future__ import annotations

import dataclasses
import json
import shlex
import shutil
import subprocess
import tarfile
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from proa.factory import cache
from proa.factory.progress import Report
from proa.lab.services import software
from proa.lab.services.software import Root, Software

_PATH = "/usr/local/bin:/usr/sbin:/usr/bin"
_ENTRYPOINT = "usr/local/bin/docker-entrypoint.sh"
_DATABASE_USER = 999

_PASSWD = f"""\
root:x:0:0::/root:/bin/sh
postgres:x:{_DATABASE_USER}:{_DATABASE_USER}::/var/lib/postgresql:/bin/sh
mysql:x:{_DATABASE_USER}:{_DATABASE_USER}::/var/lib/mysql:/bin/sh
nobody:x:65534:65534::/:/bin/false
"""
_GROUP = f"root:x:0:\npostgres:x:{_DATABASE_USER}:\nmysql:x:{_DATABASE_USER}:\nnogroup:x:65534:\n"

_START_POSTGRES = r"""#!/bin/sh -e
[ "$1" = postgres ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA" /var/run/postgresql
    chown -R postgres:postgres "$PGDATA" /var/run/postgresql
    chmod 700 "$PGDATA"
    exec /usr/bin/setpriv --reuid=postgres --regid=postgres --clear-groups "$0" "$@"
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    [ -z "$POSTGRES_PASSWORD_FILE" ] || POSTGRES_PASSWORD=$(cat "$POSTGRES_PASSWORD_FILE")
    user=${POSTGRES_USER:-postgres}
    database=${POSTGRES_DB:-$user}
    echo "${POSTGRES_PASSWORD:?is not set}" > /tmp/password
    initdb --username="$user" --pwfile=/tmp/password --encoding=UTF8 --no-locale --no-sync
    rm /tmp/password
    echo "host all all all scram-sha-256" >> "$PGDATA/pg_hba.conf"
    echo "listen_addresses = '*'" >> "$PGDATA/postgresql.conf"
    if [ "$database" != postgres ]; then
        echo "CREATE DATABASE \"$database\"" | postgres --single postgres > /dev/null
    fi
fi
exec "$@"
"""

_START_MARIADB = r"""#!/bin/sh -e
[ "$1" = mariadbd ] || exec "$@"
mkdir -p /var/lib/mysql /run/mysqld
chown -R mysql:mysql /var/lib/mysql /run/mysqld
setting() {
    file=$(printenv "MARIADB_$1_FILE" || printenv "MYSQL_$1_FILE") && cat "$file" && return
    printenv "MARIADB_$1" || printenv "MYSQL_$1" || true
}
if [ ! -d /var/lib/mysql/mysql ]; then
    password=$(setting ROOT_PASSWORD)
    [ -z "$(setting RANDOM_ROOT_PASSWORD)" ] || password=$(head -c 18 /dev/urandom | base64)
    database=$(setting DATABASE)
    user=$(setting USER)
    mariadb-install-db --user=mysql --datadir=/var/lib/mysql --skip-test-db --skip-name-resolve \
        --auth-root-authentication-method=normal > /dev/null
    {
        echo "FLUSH PRIVILEGES;"
        echo "DROP USER IF EXISTS root@'127.0.0.1', root@'::1';"
        echo "ALTER USER root@localhost IDENTIFIED BY '${password:?set MARIADB_ROOT_PASSWORD}';"
        echo "GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '$password' WITH GRANT OPTION;"
        [ -z "$database" ] || echo "CREATE DATABASE \`$database\`;"
        [ -z "$user" ] || echo "CREATE USER '$user'@'%' IDENTIFIED BY '$(setting PASSWORD)';"
        [ -z "$user" ] || [ -z "$database" ] || echo "GRANT ALL ON \`$database\`.* TO '$user'@'%';"
    } > /tmp/setup.sql
    mariadbd --user=mysql --datadir=/var/lib/mysql --bootstrap < /tmp/setup.sql
    rm /tmp/setup.sql
fi
exec "$@" --user=mysql --datadir=/var/lib/mysql --skip-name-resolve
"""

_HELLO = r"""#!/bin/sh
body=$VERSION
[ "$REQUEST_METHOD" != POST ] || body=$(head -c "$CONTENT_LENGTH")
printf 'Status: %s\r\nConnection: close\r\nContent-Length: %s\r\n\r\n%s' \
    "${STATUS:-200 OK}" "${#body}" "$body"
"""

_REGISTRY_SETTINGS = """\
version: 0.1
storage: {filesystem: {rootdirectory: /var/lib/registry}}
http: {addr: ":5000"}
"""


@dataclass(frozen=True)
class Image:
    """The content and the settings of an image."""

    software: Software
    command: tuple[str, ...]
    entrypoint: tuple[str, ...] = ()
    environment: Mapping[str, str] = field(default_factory=dict)
    port: int | None = None
    volume: str = ""
    user: str = ""
    stop_signal: str = ""

    def variables(self) -> list[str]:
        """Return the environment, as NAME=VALUE."""
        return [f"{name}={value}" for name, value in {"PATH": _PATH, **self.environment}.items()]

    def import_command(self, name: str) -> str:
        """Return the shell command that reads the :func:`archive` from its standard input."""
        instructions = [f"ENV {variable}" for variable in self.variables()]
        settings = {
            "CMD": json.dumps(self.command),
            "ENTRYPOINT": json.dumps(self.entrypoint) if self.entrypoint else "",
            "EXPOSE": self.port,
            "VOLUME": self.volume,
            "USER": self.user,
            "STOPSIGNAL": self.stop_signal,
        }
        instructions += [f"{keyword} {value}" for keyword, value in settings.items() if value]
        options = [f"--change={instruction}" for instruction in instructions]
        return shlex.join(["docker", "import", *options, "-", name])


BUSYBOX = Image(Software(packages=(), paths=()), command=("sh",))

HELLO = Image(
    Software(packages=(), paths=(), scripts={"www/cgi-bin/index.cgi": _HELLO}),
    command=("httpd", "-f", "-p", "8080", "-h", "/www"),
    port=8080,
    stop_signal="SIGKILL",
)
"""A web service without state. It answers with $STATUS and $VERSION, and a POST with its body."""

MINIFLUX = Image(
    Software(packages=("miniflux",), paths=("usr/bin/miniflux",)),
    command=("/usr/bin/miniflux",),
    environment={"LISTEN_ADDR": "0.0.0.0:8080"},
    port=8080,
    user="65534",
)

POSTGRES = Image(
    Software(
        packages=("postgresql-17",),
        paths=(
            "usr/bin/setpriv",
            "usr/lib/postgresql",
            "usr/share/postgresql",
            "usr/share/zoneinfo",
        ),
        without=("bitcode", "llvmjit*", "localtime"),
        scripts={_ENTRYPOINT: _START_POSTGRES},
    ),
    entrypoint=("docker-entrypoint.sh",),
    command=("postgres",),
    environment={
        "PATH": f"{_PATH}:/usr/lib/postgresql/17/bin",
        "PG_MAJOR": "17",
        "PGDATA": "/var/lib/postgresql/data",
    },
    port=5432,
    volume="/var/lib/postgresql/data",
    stop_signal="SIGINT",
)

MARIADB = Image(
    Software(
        packages=("mariadb-server",),
        paths=(
            "usr/bin/mariadb",
            "usr/bin/mariadb-admin",
            "usr/bin/mariadb-dump",
            "usr/bin/mariadb-install-db",
            "usr/bin/my_print_defaults",
            "usr/bin/printenv",
            "usr/bin/resolveip",
            "usr/sbin/mariadbd",
            "usr/share/mariadb",
        ),
        scripts={_ENTRYPOINT: _START_MARIADB},
    ),
    entrypoint=("docker-entrypoint.sh",),
    command=("mariadbd",),
    environment={"MARIADB_VERSION": "11.8"},
    port=3306,
    volume="/var/lib/mysql",
)

REGISTRY = Image(
    dataclasses.replace(software.REGISTRY, scripts={"etc/registry.yml": _REGISTRY_SETTINGS}),
    command=("docker-registry", "serve", "/etc/registry.yml"),
    port=5000,
    volume="/var/lib/registry",
)


def archive(caches: Path, image: Image, report: Report) -> Path:
    """Return a tar archive with the files of an image. Create it unless it is cached."""
    with_shell = dataclasses.replace(
        image.software,
        packages=(*image.software.packages, "busybox-static"),
        paths=(*image.software.paths, "usr/bin/busybox"),
    )
    root = software.ensure(caches, with_shell, report)
    target = root.path.with_suffix(".image.tar")
    with cache.locked(caches / "software.lock"):
        if not target.exists():
            with cache.scratch(caches) as work:
                _write_skeleton(work / "root", root)
                shutil.copytree(root.path, work / "root", symlinks=True, dirs_exist_ok=True)
                with tarfile.open(work / "image.tar", "w") as tar:
                    tar.add(work / "root", ".", filter=_normalize)
                (work / "image.tar").rename(target)
    return cache.used(target)


def _write_skeleton(directory: Path, root: Root) -> None:
    """Write what all images have: users, the usual directories, and BusyBox's commands."""
    for name in ("etc", "root", "run", "tmp", "usr/bin", "var/lib"):
        (directory / name).mkdir(parents=True)
    for name in ("bin", "lib", "lib64", "sbin"):
        (directory / name).symlink_to(f"usr/{name}")
    (directory / "var/run").symlink_to("../run")
    (directory / "etc/passwd").write_text(_PASSWD)
    (directory / "etc/group").write_text(_GROUP)
    commands = subprocess.check_output([root.path / "usr/bin/busybox", "--list"], text=True)
    for command in commands.split():
        if not (root.path / "usr/bin" / command).exists():
            (directory / "usr/bin" / command).symlink_to("busybox")


def _normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
    """Make an entry independent of the time, the user and the umask."""
    if entry.name == "./tmp":
        entry.mode = 0o1777
    elif entry.mode & 0o100:
        entry.mode = 0o755
    else:
        entry.mode = 0o644
    entry.mtime = entry.uid = entry.gid = 0
    entry.uname = entry.gname = ""
    return entry
