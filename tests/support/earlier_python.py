"""Provide what released commits expect of Python, and Python 3.15 or conda's build of it lacks.

`released.sources` makes this a part of their `sitecustomize`.
"""

import socket
import sqlite3

_connect = sqlite3.connect


def _connect_with_positional_timeout(database, timeout=5.0, **options):
    return _connect(database, timeout=timeout, **options)


sqlite3.connect = _connect_with_positional_timeout
vars(socket).setdefault("TCP_NOTSENT_LOWAT", 25)
