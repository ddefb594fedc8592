"""The ledger: a web application that shows whether a machine has lost or damaged its data.

- ``app``: the program, which keeps numbered entries in one of eight stores
- ``image``: its container image
- ``project``: its Compose file, and the images that the file needs
- ``client``: requests to it, and a writer that remembers each acknowledged entry
"""

from proa.lab.services.ledger.client import Client, Endpoint, Writer
from proa.lab.services.ledger.image import LEDGER
from proa.lab.services.ledger.project import IMAGES, STORES, compose, in_registry, on_machine

__all__ = [
    "IMAGES",
    "LEDGER",
    "STORES",
    "Client",
    "Endpoint",
    "Writer",
    "compose",
    "in_registry",
    "on_machine",
]
