"""Keep a ledger in plain files: one for each entry, and ``head.json`` with the balances.

Replacing the head commits an entry. The entry's file follows, and is written again if a crash came
between the two. Each write also replaces a file in ``tmp``, as sessions and uploads do.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import shutil
import uuid
from collections.abc import Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from proa.lab.services.ledger.app import store
from proa.lab.services.ledger.app.store import Content, Store


@dataclass
class _Head:
    version: int
    last_id: int
    balances: list[int]


class FileStore(Store):
    def __init__(self, schema: int, directory: Path) -> None:
        super().__init__(schema)
        self._directory = directory
        self._head = directory / "head.json"
        self._entries = directory / self.collection

    def create(self) -> None:
        with self._locked():
            if not self._head.exists():
                for name in ("ballast", "entries", "tmp"):
                    (self._directory / name).mkdir(exist_ok=True)
                self._commit(_Head(1, 0, [0] * len(store.ACCOUNTS)))

    def migrate(self) -> None:
        old = self._directory / "entries"
        with self._locked():
            head = self._read_head()
            if head.version == 1:
                self._entries.mkdir(exist_ok=True)
                for file in old.iterdir():
                    (self._entries / file.name).touch()
                _sync(self._entries)
                self._commit(_Head(2, head.last_id, head.balances))
            if old.exists():
                shutil.rmtree(old)

    def probe(self) -> None:
        with self._locked():
            self._recover()

    def add(self) -> int:
        with self._locked():
            head = self._recover()
            entry = head.last_id = store.next_id(head.last_id)
            head.balances[store.account_of(entry)] += store.amount_of(entry)
            self._commit(head)
            self._write_entry(entry)
            for file in (self._directory / "tmp").glob("session-*"):
                file.unlink()
            (self._directory / f"tmp/session-{entry}").write_bytes(os.urandom(4096))
        return entry

    def read(self) -> Content:
        with self._locked():
            head = self._recover()
            files = list(self._entries.iterdir())
        notes = {int(file.name): file.read_text() for file in files}
        return Content(head.last_id, notes, dict(enumerate(head.balances)))

    def add_ballast(self, digest: str, data: bytes) -> None:
        self._replace(self._directory / "ballast" / digest, data)

    def ballast(self) -> Iterator[tuple[str, bytes]]:
        for file in (self._directory / "ballast").iterdir():
            yield file.name, file.read_bytes()

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Exclude other threads and other containers."""
        with _opened(self._directory) as descriptor:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield

    def _read_head(self) -> _Head:
        return _Head(**json.loads(self._head.read_bytes()))

    def _recover(self) -> _Head:
        """Return the head, after completing its last entry."""
        head = self._read_head()
        self.require_schema(head.version)
        if head.last_id and not (self._entries / str(head.last_id)).exists():
            self._write_entry(head.last_id)
        return head

    def _commit(self, head: _Head) -> None:
        self._replace(self._head, json.dumps(asdict(head)).encode())

    def _write_entry(self, entry: int) -> None:
        self._replace(self._entries / str(entry), self.note_of(entry).encode())

    def _replace(self, file: Path, data: bytes) -> None:
        """Write a file atomically and durably."""
        temporary = self._directory / "tmp" / uuid.uuid4().hex
        temporary.write_bytes(data)
        _sync(temporary)
        temporary.rename(file)
        _sync(file.parent)


@contextlib.contextmanager
def _opened(path: Path) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _sync(path: Path) -> None:
    with _opened(path) as descriptor:
        os.fsync(descriptor)
