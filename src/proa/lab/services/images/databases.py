"""Images of database servers, in the layouts of the official ones."""

from __future__ import annotations

from pathlib import Path

from proa.lab.services.images.image import PATH, Account, Image
from proa.lab.services.software import Software

_ENTRYPOINT = ("docker-entrypoint.sh",)
_SETPRIV = "usr/bin/setpriv"
_TIME_ZONES = "usr/share/zoneinfo"
# The files of a locale are links to those of other locales, so each is named.
_LOCALE = (
    "usr/bin/locale",
    "usr/lib/locale/en_US.utf8/LC_*[!S]",
    "usr/lib/locale/en_US.utf8/LC_ADDRESS",
    "usr/lib/locale/en_US.utf8/LC_MESSAGES/*",
)


def _scripts(entrypoint: str) -> dict[str, str]:
    """Return an entrypoint and the functions that it uses, by their paths in the image."""
    directory = Path(__file__).with_name("entrypoints")
    return {
        "usr/local/bin/docker-entrypoint.sh": (directory / f"{entrypoint}.sh").read_text(),
        "usr/local/lib/functions.sh": (directory / "functions.sh").read_text(),
    }


def _postgres(major: int, software: Software, volume: str, data: str) -> Image:
    home = "var/lib/postgresql"
    directories = {home: 0o1777, volume.removeprefix("/"): 0o1777, "run/postgresql": 0o3777}
    return Image(
        software,
        entrypoint=_ENTRYPOINT,
        command=("postgres",),
        environment={
            "PATH": f"{PATH}:/usr/lib/postgresql/{major}/bin",
            "LANG": "en_US.utf8",
            "PG_MAJOR": str(major),
            "PGDATA": data,
        },
        port=5432,
        volumes=(volume,),
        account=Account("postgres", f"/{home}", directories),
        stop_signal="SIGINT",
    )


POSTGRES = _postgres(
    17,
    Software(
        packages=("postgresql-17", "locales-all"),
        paths=(_SETPRIV, _TIME_ZONES, *_LOCALE, "usr/lib/postgresql", "usr/share/postgresql"),
        without=("bitcode", "llvmjit*", "localtime"),
        scripts=_scripts("postgres"),
    ),
    volume="/var/lib/postgresql/data",
    data="/var/lib/postgresql/data",
)

_PREFIX_18 = "usr/lib/postgresql/18"
_FILES_18 = (
    *("bin/pg*", "bin/*db", "bin/*user", "bin/postgres", "bin/psql"),
    # Modules of the server. The libraries of other packages begin with "lib".
    *("lib/[!l]*.so", "lib/l[!i]*.so", "lib/libpqwalreceiver.so"),
    *("share/*.*", "share/extension", "share/timezonesets", "share/tsearch_data", "share/zoneinfo"),
)
POSTGRES_18 = _postgres(
    18,
    Software(
        packages=("locales-all",),
        conda=("postgresql=18",),
        conda_prefix=_PREFIX_18,
        paths=(_SETPRIV, *_LOCALE, *(f"{_PREFIX_18}/{pattern}" for pattern in _FILES_18)),
        scripts=_scripts("postgres"),
    ),
    volume="/var/lib/postgresql",
    data="/var/lib/postgresql/18/docker",
)

_MYSQL_ACCOUNT = Account("mysql", "/var/lib/mysql", {"var/lib/mysql": 0o1777, "run/mysqld": 0o1777})
# The compiled defaults of Debian and conda-forge differ from those of the official images.
_MYSQL_SETTINGS = """\
[mysqld]
datadir=/var/lib/mysql
socket=/var/run/mysqld/mysqld.sock
pid-file=/var/run/mysqld/mysqld.pid
user=mysql
skip-name-resolve
character-set-server=utf8mb4
collation-server={collation}

[client]
socket=/var/run/mysqld/mysqld.sock
"""

MARIADB = Image(
    Software(
        packages=("mariadb-server", "tzdata"),
        paths=(
            _SETPRIV,
            _TIME_ZONES,
            "usr/bin/mariadb",
            "usr/bin/mariadb-admin",
            "usr/bin/mariadb-check",
            "usr/bin/mariadb-dump",
            "usr/bin/mariadb-install-db",
            "usr/bin/mariadb-tzinfo-to-sql",
            "usr/bin/my_print_defaults",
            "usr/bin/resolveip",
            "usr/sbin/mariadbd",
            "usr/share/mariadb",
        ),
        without=("localtime",),
        scripts={
            **_scripts("mariadb"),
            "etc/mysql/my.cnf": _MYSQL_SETTINGS.format(collation="utf8mb4_uca1400_ai_ci"),
        },
    ),
    entrypoint=_ENTRYPOINT,
    command=("mariadbd",),
    environment={"MARIADB_VERSION": "11.8"},
    port=3306,
    volumes=("/var/lib/mysql",),
    account=_MYSQL_ACCOUNT,
)


def _mysql(version: str, major: str) -> Image:
    programs = ("mysql", "mysql_tzinfo_to_sql", "mysqladmin", "mysqlcheck", "mysqld", "mysqldump")
    return Image(
        Software(
            packages=("tzdata",),
            conda=(f"mysql-server={version}", f"mysql-client={version}"),
            paths=(
                _SETPRIV,
                _TIME_ZONES,
                *(f"usr/bin/{program}" for program in programs),
                "usr/lib/plugin/auth_socket.so",
                "usr/lib/plugin/component_reference_cache.so",
                "usr/share/mysql/charsets",
                "usr/share/mysql/english",
            ),
            without=("localtime",),
            scripts={
                **_scripts("mysql"),
                "etc/my.cnf": _MYSQL_SETTINGS.format(collation="utf8mb4_0900_ai_ci"),
            },
        ),
        entrypoint=_ENTRYPOINT,
        command=("mysqld",),
        environment={"MYSQL_MAJOR": major, "MYSQL_VERSION": version},
        port=3306,
        volumes=("/var/lib/mysql",),
        account=_MYSQL_ACCOUNT,
    )


MYSQL = _mysql("8.4.2", major="8.4")
MYSQL_9 = _mysql("9.6.0", major="innovation")

REDIS = Image(
    Software(
        packages=("redis-server",),
        paths=(_SETPRIV, "usr/bin/redis-check-*", "usr/bin/redis-cli", "usr/bin/redis-server"),
        scripts=_scripts("redis"),
    ),
    entrypoint=_ENTRYPOINT,
    command=("redis-server",),
    environment={"REDIS_VERSION": "8.0"},
    port=6379,
    volumes=("/data",),
    directory="/data",
    account=Account("redis", "/home/redis", {"data": 0o755}),
)

MONGODB = Image(
    Software(
        packages=(),
        conda=("mongodb=8.0",),
        paths=(_SETPRIV, "usr/bin/mongod"),
        scripts=_scripts("mongodb"),
    ),
    entrypoint=_ENTRYPOINT,
    command=("mongod",),
    environment={"HOME": "/data/db", "MONGO_MAJOR": "8.0"},
    port=27017,
    volumes=("/data/configdb", "/data/db"),
    account=Account("mongodb", "/data/db", {"data/configdb": 0o755, "data/db": 0o755}),
)
"""It has no shell client, so it cannot create users or run scripts at its first start."""
