"""The image of the ledger: Debian's Python, Debian's drivers, and the package ``app``."""

from __future__ import annotations

from pathlib import Path

from proa.lab.services.images import Image
from proa.lab.services.software import Software
from proa.wire.architecture import HOST

_PACKAGE = f"{__package__}.app"
_DIRECTORY = f"usr/lib/python3/dist-packages/{_PACKAGE.replace('.', '/')}"
_DRIVERS = ("cryptography", "psycopg2", "pymongo", "pymysql", "redis")

LEDGER = Image(
    Software(
        packages=("python3", *(f"python3-{driver}" for driver in _DRIVERS)),
        paths=("usr/bin/python3", "usr/lib/python3*", f"usr/lib/{HOST.triplet}/ossl-modules"),
        without=("config-3*", "pydoc_data", "sitecustomize.py", "test", "_sysconfigdata__linux*"),
        scripts={
            "usr/local/bin/ledger": f'#!/bin/sh\nmkdir -p /data\nexec python3 -m {_PACKAGE} "$@"\n',
            **{
                f"{_DIRECTORY}/{file.name}": file.read_text()
                for file in sorted(Path(__file__).with_name("app").glob("*.py"))
            },
        },
    ),
    entrypoint=("ledger",),
    command=("serve",),
    port=8080,
)
