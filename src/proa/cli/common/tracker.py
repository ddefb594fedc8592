"""The option ``--tracker``, and how commands describe the tracker's data."""

from __future__ import annotations

import argparse
import contextlib
import os
import threading
from collections.abc import Iterator

from proa import paths
from proa.cli.common import options, progress
from proa.server.vulnerabilities import tracker
from proa.server.vulnerabilities.tracker import Feed, Tracker, TrackerLoader
from proa.wire.errors import ErrorKind, UserError


def add_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--tracker",
        metavar="SOURCE",
        help="the JSON of Debian's security tracker: `debian` for Debian's own URL, another URL, "
        "or a file (default: $PROA_TRACKER, or none)",
    )


def loader(args: argparse.Namespace) -> TrackerLoader | None:
    """Return the loader of the configured tracker, if there is one."""
    source = os.environ.get("PROA_TRACKER", "") if args.tracker is None else args.tracker
    return TrackerLoader(source, paths.cache_dir()) if source else None


def load(args: argparse.Namespace) -> Feed:
    """Return the tracker's data. If its URL fails, that is the cached copy, or else an error."""
    if (load_tracker := loader(args)) is None:
        return Feed()
    try:
        with _announced("Reading the security tracker"):
            return Feed(load_tracker.load())
    except UserError as error:
        # A file that is gone or damaged is a mistake, and not an outage.
        if load_tracker.last is None or not tracker.is_url(load_tracker.source):
            raise
        return Feed(load_tracker.last, error.message)


def load_data(args: argparse.Namespace) -> Tracker | None:
    """Return the tracker's data, and warn if it is the cached copy."""
    feed = load(args)
    if feed.problem:
        progress.warn(f"warning: {feed.problem}\n  Using the copy from the cache.")
    return feed.tracker


def reject_for_server(args: argparse.Namespace) -> None:
    """Raise :class:`UserError` if ``--tracker`` was passed to a command that asks a server."""
    if args.tracker:
        message = "cannot use --tracker: this command asks a server, which has its own tracker"
        hint = "Leave it out, and start the server with `proa serve --tracker debian`."
        raise UserError(message, hint=hint, kind=ErrorKind.USAGE)


def describe(time: str | None, *, on_server: bool) -> str:
    """Return how old the tracker's data is, or how to get some."""
    if time:
        return f"data of {time[:10]} {time[11:16]} UTC, {options.relative(time)}"
    if on_server:
        return "no data. The server gets it with `proa serve --tracker debian`"
    return f"none. Add `--tracker debian` to use {tracker.DEBIAN}"


@contextlib.contextmanager
def _announced(text: str) -> Iterator[None]:
    timer = threading.Timer(2, progress.warn, [f"{progress.RUNNING} {text} …"])
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
