"""Choose the exact Debian packages of a release, download them, and write a lock file."""

from __future__ import annotations

import argparse
from pathlib import Path

from proa import paths
from proa.cli.building import recipe_options
from proa.cli.common import exits, options, progress, workstation
from proa.factory import lock_file, locks, recipe
from proa.factory.debian import lock, snapshot, store
from proa.factory.debian.lock import Locked
from proa.factory.lock_file import LockOptions, LockResult, SourceChange
from proa.wire.errors import ErrorKind, UserError

EPILOG = f"""\
`proa build --lock FILE` builds exactly these packages, also after Debian has dropped them.
With --from, no package gets a lower version unless a hold asks for it.

The packages are kept in $PROA_HOME/packages while their lock file or release directory exists,
while their release is in $PROA_HOME/repository, or while a hold needs them. Those of the last
{store.KEEP_LOCKS} locks, of the last {store.KEEP_DAYS} days, and of each recipe's last lock are \
kept, too. Others are removed.

examples:
  proa lock --recipe recipe.toml --out packages.lock
  proa lock --recipe recipe.toml --refresh --from packages.lock --out packages.lock
      update all packages
  proa lock --recipe recipe.toml --refresh --from packages.lock --only openssl --out packages.lock
      update only OpenSSL, and what it needs
  proa lock --recipe recipe.toml --from packages.lock --only --out packages.lock
      follow a change of the recipe, and update nothing
"""

EXITS = {
    0: "written",
    ErrorKind.HOLD: "a held or old version is not available",
    ErrorKind.MIRROR: (
        "the mirror is unreachable, inconsistent or badly signed, or with --refresh, it is "
        "expired or older than before: try again later"
    ),
    **exits.usual(ErrorKind.FAILED),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--out", required=True, type=Path, metavar="FILE", help="file to write")
    recipe_options.add_recipe(parser)
    recipe_options.add_parts(parser, "lock")
    parser.add_argument(
        "--refresh", action="store_true", help="check for new Debian packages now, not once a day"
    )
    parser.add_argument(
        "--from", dest="old", type=Path, metavar="OLD.lock", help="the lock to update"
    )
    parser.add_argument(
        "--only",
        nargs="*",
        action="extend",
        metavar="SOURCE",
        help="update only these source packages, and what their dependencies force",
    )
    parser.add_argument(
        "--hold",
        action="append",
        default=[],
        type=_hold,
        metavar="SOURCE=VERSION",
        help="hold a source package at a version, as `hold` in the recipe does; repeatable",
    )
    options.add(parser, "--json")


def _hold(text: str) -> tuple[str, str]:
    source, _, version = text.partition("=")
    if not lock.NAME.fullmatch(source) or not lock.VERSION.fullmatch(version):
        raise argparse.ArgumentTypeError(f"{text!r} is not a hold; write it like openssl=3.5.1-1")
    return source, version


def check(args: argparse.Namespace) -> None:
    lock_file.make_request(_options(args))
    workstation.writable_directory(args.out.absolute().parent)
    if paths.exists(args.out) and not _is_replaceable(args.out):
        raise UserError(f"{args.out} exists and is not a lock file", hint="choose another --out")
    if args.out.name == lock.FILE and paths.exists(args.out.with_name("manifest.json")):
        raise UserError(
            f"{args.out} belongs to a release", hint="releases never change: choose another --out"
        )


def _is_replaceable(file: Path) -> bool:
    if not paths.is_file(file):
        return False
    with file.open("rb") as content:
        start = content.read(200)
    return not start or lock.FORMAT.encode() in start


def _options(args: argparse.Namespace) -> LockOptions:
    if args.only is not None and not args.old:
        raise UserError("--only needs --from", hint="name the lock to update", kind=ErrorKind.USAGE)
    return LockOptions(
        out=args.out,
        cache=paths.cache_dir(),
        store=paths.data_dir() / store.DIRECTORY,
        recipe=args.recipe or recipe.DEFAULT,
        extensions=args.extensions,
        flavours=args.flavours,
        architectures=args.architectures,
        refresh=args.refresh,
        old=args.old,
        only=args.only,
        holds=args.hold,
    )


def run(args: argparse.Namespace) -> int:
    lock_options = _options(args)
    for warning in recipe.load(lock_options.recipe).warnings:
        progress.warn(f"warning: {warning}")
    recipe_options.warn_of_unused_recipe(args, "locking")
    with progress.step("Locking the packages") as step:
        result = lock_file.write(lock_options, step.report)
        step.text = "Locked the packages"
    for line in locks.describe_holds(result.lock, result.holds, result.newer):
        progress.warn(line)
    for source in result.kept_back:
        progress.warn(f"warning: {source} is not updated: it conflicts with a hold or a package")
    if args.json:
        options.show_json(_summary(args.out, result))
    else:
        _show(lock_options, result)
    return 0


def _summary(file: Path, result: LockResult) -> dict[str, object]:
    new = result.lock
    return {
        "file": str(file.absolute()),
        "date": snapshot.day(new.date),
        "packages": len(new.packages) + len(new.binaries),
        "extensions": len(new.extensions),
        "variants": len(new.kernels) + len(new.firmware),
        "tools": len(new.tools),
        "size": sum(package.size for package in new.everything),
        "changes": [
            {"source": change.source, "old": change.old or None, "new": change.new or None}
            for change in result.changes
        ],
        "holds": [
            _hold_summary(source, version, result.newer.get(source))
            for source, version in new.holds.items()
        ],
        "kept_back": result.kept_back,
    }


def _hold_summary(source: str, version: str, newer: Locked | None) -> dict[str, object]:
    return {
        "source": source,
        "version": version,
        "newer": newer.source_version if newer else None,
        "security": newer is not None and newer.is_security,
    }


def _show(lock_options: LockOptions, result: LockResult) -> None:
    new = result.lock
    counts = f"{len(new.packages) + len(new.binaries)} packages"
    if new.extensions:
        counts += f", {len(new.extensions)} for extensions"
    if new.kernels or new.firmware:
        counts += f", {len(new.kernels) + len(new.firmware)} for other kernels and firmware"
    counts += f" and {len(new.tools)} for the build tools"
    print(f"{lock_options.out}: {counts}, as of {snapshot.day(new.date)}")
    for change in result.changes:
        print(f"  {change.source}: {_describe(change)}")
    if lock_options.old and not result.changes:
        print("  no package has changed")


def _describe(change: SourceChange) -> str:
    if change.old == change.new:
        return f"other packages from {change.new}"
    return f"{change.old or '(added)'} → {change.new or '(removed)'}"
