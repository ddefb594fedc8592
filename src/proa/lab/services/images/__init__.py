"""Container images with real programs, for labs that cannot reach a public registry.

They take the variables and use the paths of the official images. Each has BusyBox as its shell.

- ``image``: what an image consists of, and the cached archive with its files
- ``databases``: database servers, whose scripts are in ``entrypoints/``
- ``applications``: everything else
"""

from proa.lab.services.images.applications import BUSYBOX, HELLO, MINIFLUX, REGISTRY
from proa.lab.services.images.databases import (
    MARIADB,
    MONGODB,
    MYSQL,
    MYSQL_9,
    POSTGRES,
    POSTGRES_18,
    REDIS,
)
from proa.lab.services.images.image import Image, archive

__all__ = [
    "BUSYBOX",
    "HELLO",
    "MARIADB",
    "MINIFLUX",
    "MONGODB",
    "MYSQL",
    "MYSQL_9",
    "POSTGRES",
    "POSTGRES_18",
    "REDIS",
    "REGISTRY",
    "Image",
    "archive",
]
