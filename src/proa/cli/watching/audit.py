"""Show which vulnerabilities are open on how many machines, and whether a fix exists."""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Iterator

from proa.cli.common import exits, options, target, tracker
from proa.server.releases import audit
from proa.server.vulnerabilities.audit import Audit, AuditedSource, AuditedVersion
from proa.wire import words
from proa.wire.errors import ErrorKind
from proa.wire.text import printable

EPILOG = """\
The command compares the packages of the releases that machines run with Debian's security tracker.
Nothing is downloaded without --tracker or $PROA_TRACKER. After `proa login`, it asks that server,
which uses the tracker of `proa serve --tracker`. Without a tracker, it shows only what the
changelogs of newer releases name. Containers are not audited.

If a fix is in a published release, roll that out. If it is in Debian, build a new release.

examples:
  proa audit --tracker debian
  proa audit openssl                 all vulnerabilities of a package, with descriptions
  proa audit CVE-2026-12345          which versions have it
  proa audit --release 1.2.0         a release, even if no machine runs it
  proa audit --json
"""

EXITS = {
    0: "success, even if vulnerabilities are open",
    ErrorKind.NOT_FOUND: "the package or the release is unknown",
    **exits.usual(
        ErrorKind.REPOSITORY,
        ErrorKind.DATABASE,
        ErrorKind.DENIED,
        ErrorKind.UNREACHABLE,
        ErrorKind.TRACKER,
    ),
}

_SOURCES = 20
_PER_SOURCE = 3
_OF_ONE_PACKAGE = 50


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "name", nargs="?", default="", help="a package, or the ID of a vulnerability"
    )
    parser.add_argument("--release", default="", metavar="VERSION", help="audit only this release")
    parser.add_argument(
        "--all",
        action="store_true",
        help="list all vulnerabilities, also those that Debian rates as unimportant",
    )
    tracker.add_option(parser)
    target.add_options(parser)


def run(args: argparse.Namespace) -> int:
    limit = None
    if not (args.all or args.json):
        limit = _OF_ONE_PACKAGE if args.name else _PER_SOURCE
    # One release can be audited before there is a server.
    with target.connect(args, create=bool(args.release), reading=True) as server:
        if server.fleet:
            fleet = dataclasses.replace(server.fleet, feed=tracker.load(args))
            server = dataclasses.replace(server, fleet=fleet)
        else:
            tracker.reject_for_server(args)
        result = server.call(audit.audit_fleet, args.name, args.release, args.all, limit)
    if args.json:
        options.show_json(result)
    else:
        print("\n\n".join(_sections(result, args, on_server=bool(server.client))))
    return 0


def _sections(result: Audit, args: argparse.Namespace, *, on_server: bool) -> Iterator[str]:
    yield options.wrapped(result.sentence)
    age = tracker.describe(result.tracker_time, on_server=on_server)
    yield options.facts([("Tracker:", age), *(("Note:", note) for note in result.notes)])
    if not result.sources and not result.unimportant:
        return
    rows = map(_version, result.versions)
    yield options.table(("VERSION", "MACHINES", "OPEN", "FIXED IN A RELEASE"), rows)
    sources = result.sources if args.all else result.sources[:_SOURCES]
    yield from (_source(source, has_descriptions=bool(args.name or args.all)) for source in sources)
    more = len(result.sources) - len(sources)
    hidden = [words.count(more, "more source package")] if more else []
    if result.unimportant:
        hidden.append(f"{result.unimportant:,} rated as unimportant")
    if hidden or any(len(source.vulnerabilities) < source.open for source in sources):
        left_out = f"Not shown: {', '.join(hidden)}. " if hidden else ""
        details = "" if args.name else " `proa audit PACKAGE` has the details of one package."
        yield options.wrapped(f"{left_out}--all lists everything.{details}")


def _version(version: AuditedVersion) -> tuple[str, ...]:
    least = "" if version.complete else "at least "
    return (
        printable(version.version),
        f"{version.machines:,}",
        f"{least}{version.open:,}",
        f"{version.released:,}",
    )


def _source(source: AuditedSource, *, has_descriptions: bool) -> str:
    most = "up to " if source.extension else ""
    lines = [options.wrapped(f"{source.name}: {source.fixes}", 2)]
    rows = [
        (
            vulnerability.id,
            vulnerability.urgency,
            most + words.count(vulnerability.machines),
            f"fix: {vulnerability.fix}",
        )
        for vulnerability in source.vulnerabilities
    ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row, vulnerability in zip(rows, source.vulnerabilities, strict=True):
        lines.append(printable("  " + "  ".join(map(str.ljust, row, widths))).rstrip())
        if has_descriptions and vulnerability.description:
            lines.append(f"    {options.wrapped(vulnerability.description, 4)}")
    if more := source.open - len(rows):
        lines.append(f"  and {more:,} more")
    return "\n".join(lines)
