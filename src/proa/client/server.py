"""Run the server's operations without knowing whether they run here or through the API."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Concatenate, Protocol

from proa import paths
from proa.server.context import RequestContext
from proa.server.store.database import Location, parse_location


class Server(Protocol):
    """A :class:`LocalServer`, or the :class:`proa.client.http.Client` of a server's API."""

    def call[**P, R](
        self,
        operation: Callable[Concatenate[RequestContext, P], R],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        """Return the result of an operation of ``server.operations``, or raise its error."""


@dataclasses.dataclass(frozen=True)
class LocalServer:
    """Runs operations in this process, on a database that ``context.opened`` has opened."""

    context: RequestContext

    def call[**P, R](
        self,
        operation: Callable[Concatenate[RequestContext, P], R],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> R:
        """Return the result of an operation at the current time."""
        context = dataclasses.replace(self.context, now=datetime.now(UTC))
        return operation(context, *args, **kwargs)


def choose_database(argument: str | Path | None = None) -> Location:
    """Return the database in ``argument``, ``$PROA_DB``, or the default one."""
    location = argument or os.environ.get("PROA_DB")
    return parse_location(str(location)) if location else paths.data_dir() / "server.db"
