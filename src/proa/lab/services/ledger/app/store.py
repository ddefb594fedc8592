"""What a ledger consists of, and the invariant that holds in every store.

A ledger has entries, accounts, and a head with the schema and the last ID. One transaction adds
an entry, changes the balance of its account, and updates the head. So a copy whose parts are from
different moments does not add up.

In schema 1, the entries are in ``entries``, each with a note. The migration to schema 2 copies the
IDs to ``postings``, and deletes ``entries`` with all notes.
"""

from __future__ import annotations

import abc
import hashlib
import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

ACCOUNTS = range(64)
COLLECTIONS = {1: "entries", 2: "postings"}
"""Where each schema keeps the entries."""


class SchemaError(Exception):
    """The data has another schema than this revision expects."""


@dataclass(frozen=True)
class Content:
    """A ledger at one moment."""

    last_id: int
    notes: Mapping[int, str]
    """The note of each entry, by its ID."""
    balances: Mapping[int, int]


def next_id(last_id: int) -> int:
    """Return the time in microseconds, so that no entry gets the ID of one that was lost."""
    return max(last_id + 1, time.time_ns() // 1000)


def account_of(entry: int) -> int:
    return entry % len(ACCOUNTS)


def amount_of(entry: int) -> int:
    return entry % 997 + 1


def digest_of(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


class Store(abc.ABC):
    """A place for a ledger, as a revision with this ``schema`` uses it."""

    def __init__(self, schema: int) -> None:
        self.schema = schema
        self.collection = COLLECTIONS[schema]

    @abc.abstractmethod
    def create(self) -> None:
        """Create an empty ledger with schema 1, unless there is a ledger."""

    @abc.abstractmethod
    def migrate(self) -> None:
        """Convert the ledger to schema 2, or finish a conversion that was interrupted."""

    @abc.abstractmethod
    def probe(self) -> None:
        """Raise an exception unless the ledger is readable and has the expected schema."""

    @abc.abstractmethod
    def add(self) -> int:
        """Add an entry, and return its ID once it is durable."""

    @abc.abstractmethod
    def read(self) -> Content:
        """Return all entries and accounts."""

    @abc.abstractmethod
    def add_ballast(self, digest: str, data: bytes) -> None:
        """Store data that only takes space."""

    @abc.abstractmethod
    def ballast(self) -> Iterator[tuple[str, bytes]]:
        """Yield each piece of ballast with the digest that was stored for it."""

    def engine_problems(self) -> Iterator[str]:
        """Yield what the integrity check of the engine reports."""
        yield from ()

    def note_of(self, entry: int) -> str:
        return digest_of(str(entry).encode()) if self.schema == 1 else ""

    def require_schema(self, actual: int) -> None:
        if actual != self.schema:
            raise SchemaError(f"the data has schema {actual}, but {self.schema} is expected")

    def violations(self, content: Content) -> Iterator[str]:
        """Yield each way in which a ledger does not add up."""
        if (newest := max(content.notes, default=0)) != content.last_id:
            yield f"the newest entry is {newest}, but the head has {content.last_id}"
        expected = dict.fromkeys(ACCOUNTS, 0)
        for entry, note in content.notes.items():
            expected[account_of(entry)] += amount_of(entry)
            if note != self.note_of(entry):
                yield f"entry {entry} is damaged"
        for account, total in expected.items():
            if (balance := content.balances.get(account)) != total:
                yield f"account {account} has {balance}, but its entries add up to {total}"
