"""Keep a ledger in MongoDB. Transactions need a replica set, so the server is its only member."""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator
from typing import Any

from proa.lab.services.ledger.app import store
from proa.lab.services.ledger.app.store import Content, Store


class MongodbStore(Store):
    def __init__(self, schema: int, host: str) -> None:
        super().__init__(schema)
        self._host = host
        self._client = self._new_client()
        self._database = self._client.ledger

    def create(self) -> None:
        self._require_primary()

        def transaction(session: Any) -> None:
            if not self._head(session):
                head = {"_id": 1, "version": 1, "last_id": 0}
                accounts = [{"_id": account, "balance": 0} for account in store.ACCOUNTS]
                self._database.head.insert_one(head, session=session)
                self._database.accounts.insert_many(accounts, session=session)

        self._transact(transaction)

    def migrate(self) -> None:
        def transaction(session: Any) -> None:
            change = {"$set": {"version": 2}}
            if self._database.head.find_one_and_update({"version": 1}, change, session=session):
                entries = self._database.entries.find(session=session)
                if postings := [{"_id": entry["_id"], "note": ""} for entry in entries]:
                    self._database.postings.insert_many(postings, session=session)

        self._transact(transaction)
        self._database.entries.drop()

    def probe(self) -> None:
        self.require_schema(self._head(None)["version"])

    def add(self) -> int:
        def transaction(session: Any) -> int:
            head = self._head(session)
            self.require_schema(head["version"])
            entry = store.next_id(head["last_id"])
            self._database.head.update_one({}, {"$set": {"last_id": entry}}, session=session)
            document = {"_id": entry, "note": self.note_of(entry)}
            self._database[self.collection].insert_one(document, session=session)
            account = {"_id": store.account_of(entry)}
            change = {"$inc": {"balance": store.amount_of(entry)}}
            self._database.accounts.update_one(account, change, session=session)
            return entry

        return self._transact(transaction)

    def read(self) -> Content:
        def transaction(session: Any) -> Content:
            head = self._head(session)
            self.require_schema(head["version"])
            entries = self._database[self.collection].find(session=session)
            accounts = self._database.accounts.find(session=session)
            return Content(
                head["last_id"],
                {entry["_id"]: entry["note"] for entry in entries},
                {account["_id"]: account["balance"] for account in accounts},
            )

        return self._transact(transaction)

    def add_ballast(self, digest: str, data: bytes) -> None:
        self._database.ballast.insert_one({"_id": digest, "data": data})

    def ballast(self) -> Iterator[tuple[str, bytes]]:
        for document in self._database.ballast.find():
            yield document["_id"], document["data"]

    def engine_problems(self) -> Iterator[str]:
        for name in self._database.list_collection_names():
            result = self._database.command("validate", name, full=True)
            if not result["valid"]:
                yield f"{name}: {result['errors']}"

    def _new_client(self) -> Any:
        options = {"directConnection": True, "serverSelectionTimeoutMS": 5000, "connect": False}
        return importlib.import_module("pymongo").MongoClient(self._host, journal=True, **options)

    def _require_primary(self) -> None:
        """Start the replica set if it is new. Raise an exception until it accepts writes."""
        # A connection from before that time never supports transactions, so this one is not kept.
        with self._new_client() as client:
            state = client.admin.command("hello")
            if "setName" not in state:
                # With this address, the data also works in a container of another name.
                members = [{"_id": 0, "host": "localhost:27017"}]
                client.admin.command("replSetInitiate", {"_id": "ledger", "members": members})
            if not state["isWritablePrimary"]:
                raise ConnectionError("the replica set has no primary yet")

    def _head(self, session: Any) -> Any:
        return self._database.head.find_one(session=session)

    def _transact[Result](self, transaction: Callable[[Any], Result]) -> Result:
        """Run a transaction. It starts again after a conflict with another one."""
        with self._client.start_session() as session:
            result: Result = session.with_transaction(transaction)
            return result
