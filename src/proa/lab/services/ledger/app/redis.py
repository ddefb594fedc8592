"""Keep a ledger in hashes of Redis. The server must sync its append-only file at each write."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from typing import Any

from proa.lab.services.ledger.app import store
from proa.lab.services.ledger.app.store import Content, Store

_DURABLE = {"appendonly": "yes", "appendfsync": "always"}


class RedisStore(Store):
    """Each transaction starts again if another client has changed the head meanwhile."""

    def __init__(self, schema: int, host: str) -> None:
        super().__init__(schema)
        self._client = importlib.import_module("redis").Redis(host, socket_timeout=None)

    def create(self) -> None:
        def transaction(pipeline: Any) -> None:
            if not pipeline.exists("head"):
                pipeline.multi()
                pipeline.hset("head", mapping={"version": 1, "last_id": 0})
                pipeline.hset("accounts", mapping=dict.fromkeys(store.ACCOUNTS, 0))

        self._client.transaction(transaction, "head")

    def migrate(self) -> None:
        def transaction(pipeline: Any) -> None:
            if int(pipeline.hget("head", "version")) == 1:
                entries = pipeline.hkeys("entries")
                pipeline.multi()
                if entries:
                    pipeline.hset("postings", mapping=dict.fromkeys(entries, ""))
                pipeline.delete("entries")
                pipeline.hset("head", "version", 2)

        self._client.transaction(transaction, "head")

    def probe(self) -> None:
        self.require_schema(int(self._client.hget("head", "version")))

    def add(self) -> int:
        def transaction(pipeline: Any) -> int:
            version, last_id = map(int, pipeline.hmget("head", "version", "last_id"))
            self.require_schema(version)
            entry = store.next_id(last_id)
            pipeline.multi()
            pipeline.hset(self.collection, entry, self.note_of(entry))
            pipeline.hincrby("accounts", store.account_of(entry), store.amount_of(entry))
            pipeline.hset("head", "last_id", entry)
            return entry

        return int(self._client.transaction(transaction, "head", value_from_callable=True))

    def read(self) -> Content:
        pipeline = self._client.pipeline(transaction=True)
        for key in ("head", self.collection, "accounts"):
            pipeline.hgetall(key)
        head, notes, balances = pipeline.execute()
        self.require_schema(int(head[b"version"]))
        return Content(
            int(head[b"last_id"]),
            {int(entry): note.decode() for entry, note in notes.items()},
            {int(account): int(balance) for account, balance in balances.items()},
        )

    def add_ballast(self, digest: str, data: bytes) -> None:
        self._client.hset("ballast", digest, data)

    def ballast(self) -> Iterator[tuple[str, bytes]]:
        for digest in self._client.hkeys("ballast"):
            yield digest.decode(), self._client.hget("ballast", digest)

    def engine_problems(self) -> Iterator[str]:
        """Check that writes are durable. Redis verifies its files only when it starts."""
        state = {**self._client.config_get("append*"), **self._client.info("persistence")}
        for name, expected in {**_DURABLE, "aof_last_write_status": "ok"}.items():
            if state[name] != expected:
                yield f"{name} is {state[name]}"
