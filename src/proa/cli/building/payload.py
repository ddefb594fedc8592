"""Make, inspect, apply and verify update payloads."""

from __future__ import annotations

import argparse
import json
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from proa import paths
from proa.cli.common import exits, options, progress
from proa.factory import cache, publish
from proa.factory.image import inventory
from proa.factory.payload import compressor, file
from proa.factory.payload import make as payload
from proa.factory.payload import report as payload_report
from proa.factory.payload.compare import Usr
from proa.factory.payload.file import PayloadFile
from proa.factory.payload.report import Report
from proa.factory.signing.targets import verify_release
from proa.wire import manifest
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
A payload is the file that a machine downloads to update. A delta payload contains the differences
between two releases, a full payload a whole release. `proa publish` makes payloads itself. Use
these commands to find out why an update is large, and to make further payloads.

examples:
  proa payload make release-1.0.0 release-1.1.0 --out 1.1.0.payload
  proa payload make --full release-1.1.0 --out full.payload
  proa payload show 1.1.0.payload --old release-1.0.0 --new release-1.1.0 --picture why.svg
  proa payload apply 1.1.0.payload --source release-1.0.0 --out /tmp/images
  proa payload apply 1.1.0.payload --source old/usr.erofs --uki old/proa.efi --out /tmp/images
  proa payload verify 1.1.0.payload --old release-1.0.0 --new release-1.1.0
"""

EXITS = {
    ErrorKind.FAILED: "cannot make the payload",
    ErrorKind.INVALID_PAYLOAD: (
        "the payload is damaged, has an unknown format or is for another release"
    ),
    ErrorKind.CANNOT_WRITE: "cannot write the output",
    **exits.usual(ErrorKind.INVALID_RELEASE, ErrorKind.PAYLOAD_SOURCE),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    _add_make(actions)
    show = actions.add_parser("show", help="show what takes up the space in a payload")
    apply = actions.add_parser("apply", help="make the images of a release from a payload")
    verify = actions.add_parser("verify", help="check that a payload updates OLD to NEW")
    for action in (show, apply, verify):
        action.add_argument("payload", type=Path, metavar="FILE")
    for action in (show, verify):
        action.add_argument(
            "--old", type=Path, metavar="DIR", help="the release that the payload updates"
        )
        action.add_argument(
            "--new",
            type=Path,
            metavar="DIR",
            required=action is verify,
            help="the release that the payload contains",
        )
    show.add_argument(
        "--picture", type=Path, metavar="FILE.svg", help="draw the result as a tree map"
    )
    show.add_argument(
        "--top",
        type=options.count,
        default=20,
        metavar="N",
        help="show N lines of each table (default: 20)",
    )
    apply.add_argument(
        "--source",
        type=Path,
        metavar="DIR|IMAGE",
        help="the release that the payload updates, or its usr.erofs",
    )
    apply.add_argument("--uki", type=Path, metavar="FILE", help="that release's proa.efi")
    apply.add_argument(
        "--out", type=Path, required=True, metavar="DIR", help="directory for the images"
    )
    for action in (show, apply, verify):
        options.add(action, "--json")


def _add_make(actions: Any) -> None:
    make = actions.add_parser("make", help="make a payload from release directories")
    make.add_argument("releases", type=Path, nargs="+", metavar="OLD NEW", help="or --full NEW")
    make.add_argument("--full", action="store_true", help="make a full payload")
    make.add_argument("--out", type=Path, required=True, metavar="FILE")
    make.add_argument(
        "--store",
        type=Path,
        default=paths.cache_dir() / "patches",
        metavar="DIR",
        help="directory for patches that later payloads can reuse (default: $PROA_CACHE/patches)",
    )
    options.add(make, "--json")


def run(args: argparse.Namespace) -> int:
    action = {"make": _make, "show": _show, "apply": _apply, "verify": _verify}[args.action]
    try:
        return action(args)
    except OSError as error:
        raise UserError(
            f"cannot write {error.filename or 'the output'}: {error.strerror or error}",
            hint="free some space or choose another directory, and try again",
            kind=ErrorKind.CANNOT_WRITE,
        ) from None


def _make(args: argparse.Namespace) -> int:
    expected = 1 if args.full else 2
    if len(args.releases) != expected:
        names = "one release, NEW" if args.full else "two releases, OLD and NEW"
        raise UserError(f"`proa payload make` needs {names}; see --help", kind=ErrorKind.USAGE)
    with progress.step("Checking the releases") as step:
        for release in args.releases:
            step.report(str(release))
            verify_release(release)
    *olds, new = [payload.open_release(release) for release in args.releases]
    old = olds[0] if olds else None
    with progress.step(f"Making {args.out}") as step:
        tools = publish.tools(old or new, args.store, paths.cache_dir())
        payload.make(old, new, args.out.absolute(), tools, step.report)
        payload_file = file.open_payload(args.out)
        step.text = f"Made {args.out}: {options.size(payload_file.size)}"
    if args.json:
        print(json.dumps(_summary(payload_file), indent=1))
    return 0


def _summary(payload_file: PayloadFile) -> dict[str, Any]:
    return {
        "size": payload_file.size,
        "head": {"length": payload_file.head_length, "sha256": payload_file.head_sha256},
        "encoder": payload_file.head.encoder,
        "source": payload_file.source,
        "scratch": payload_file.head.scratch,
        "outputs": {
            name: {"size": size, "sha256": sha256}
            for name, size, sha256 in file.list_files(payload_file.head)
        },
    }


def _show(args: argparse.Namespace) -> int:
    payload_file = file.open_payload(args.payload)
    with progress.announced(f"Reading {args.payload}"):
        releases = [payload.open_release(d) for d in (args.new, args.old) if d]
        encoder = compressor.for_head(
            payload_file.head, [r.usr for r in releases], paths.cache_dir()
        )
        new = None
        if args.new:
            file.compare(payload_file, releases[0].manifest)
            new = Usr(releases[0].usr, encoder.codec())
        owner = payload_report.owners(args.new)
        report = payload_report.explain(payload_file, encoder.codec(), new, owner)
    title = _title(payload_file, args)
    if args.picture:
        args.picture.write_text(payload_report.picture(payload_file, report, title))
    if args.json:
        print(json.dumps(_summary(payload_file) | _shares(report), indent=1))
        return 0
    print(f"{title}: {report.size:,} bytes")
    print(
        f"  {options.size(report.copied)} of {options.size(payload_file.head.usr.size)} are copied"
        " from the old release"
    )
    if new is None:
        print("  (add --new DIR to see the names of files and packages)")
    elif not (args.new / inventory.FILES).is_file():
        print(f"  (shown by directory: {args.new} has no {inventory.FILES} with package names)")
    _print_table("PACKAGE", report.by(lambda share: share.package), report.size, args.top)
    _print_table("HOW", report.by(lambda share: share.kind), report.size, args.top)
    rows = [
        (f"{round(s.packed):,}", f"{s.made:,}", s.kind, s.file) for s in report.shares[: args.top]
    ]
    print("\n" + options.table(("BYTES", "MAKE", "HOW", "FILE"), rows))
    if (rest := report.shares[args.top :]) and (bytes_left := sum(s.packed for s in rest)):
        print(f"and {len(rest)} more with {round(bytes_left):,} bytes (see them with --top N)")
    if args.picture:
        print(f"\nTree map: {args.picture}")
    return 0


def _title(payload_file: PayloadFile, args: argparse.Namespace) -> str:
    """Describe a payload by the versions of its releases, or by hash if they are unknown."""
    old, new = (
        str(payload.open_release(d).manifest.version) if d else "" for d in (args.old, args.new)
    )
    kind = (
        f"Delta from {old or payload_file.source[:16]}" if payload_file.source else "Full payload"
    )
    return f"{kind} to {new}" if new else kind


def _shares(report: Report) -> dict[str, Any]:
    return {
        "copied": report.copied,
        "packages": dict(report.by(lambda share: share.package)),
        "kinds": dict(report.by(lambda share: share.kind)),
        "files": [
            {
                "file": s.file,
                "package": s.package,
                "kind": s.kind,
                "made": s.made,
                "bytes": round(s.packed, 1),
            }
            for s in report.shares
        ],
    }


def _print_table(heading: str, sizes: Sequence[tuple[str, int]], size: int, top: int) -> None:
    rows = [(f"{packed:,}", f"{100 * packed / size:.1f} %", name) for name, packed in sizes[:top]]
    print("\n" + options.table(("BYTES", "PART", heading), rows))


def _apply(args: argparse.Namespace) -> int:
    payload_file = file.open_payload(args.payload)
    with progress.step(f"Applying {args.payload}") as step:
        step.report("reading the source")
        _make_images(payload_file, args.source, args.uki, args.source, args.out, step.report)
        step.text = f"Made {', '.join(manifest.PAYLOAD_FILES)} in {args.out}"
    if args.json:
        print(json.dumps(_summary(payload_file)["outputs"], indent=1))
    return 0


def _verify(args: argparse.Namespace) -> int:
    payload_file = file.open_payload(args.payload)
    with progress.step(f"Verifying {args.payload}") as step:
        step.report("reading the releases")
        new, _ = verify_release(args.new)
        if args.old:
            verify_release(args.old)
        file.compare(payload_file, new)
        if payload_file.source and not args.old:
            raise UserError(
                f"{args.payload} updates the release with root hash {payload_file.source[:16]}…",
                hint="add its directory: --old DIR",
                kind=ErrorKind.PAYLOAD_SOURCE,
            )
        with cache.scratch(paths.cache_dir()) as out:
            _make_images(payload_file, args.old, None, args.old or args.new, out, step.report)
        step.text = f"{args.payload} gives exactly {new.version}"
    if args.json:
        print(json.dumps(_summary(payload_file) | {"version": str(new.version)}, indent=1))
    return 0


def _make_images(
    payload_file: PayloadFile,
    source: Path | None,
    uki: Path | None,
    compressor_of: Path | None,
    out: Path,
    report: Callable[[str], None],
) -> None:
    """Apply a payload with the compressor of the release or image ``compressor_of``, if given."""

    origin = file.find_origin(payload_file, source, uki)
    images = []
    if compressor_of is not None:
        is_release = compressor_of.is_dir()
        images = [compressor_of / manifest.USR if is_release else compressor_of]
        if not os.access(images[0], os.R_OK) or not images[0].stat().st_size:
            message = f"cannot use {images[0]}: it is missing, empty or not readable"
            raise UserError(message, kind=ErrorKind.PAYLOAD_SOURCE)
    encoder = compressor.for_head(payload_file.head, images, paths.cache_dir())
    file.apply(payload_file, origin, out, encoder.codec(), report)
