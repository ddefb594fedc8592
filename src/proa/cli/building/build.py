"""Build a release: images to boot and install, SBOM and manifest."""

from __future__ import annotations

import argparse
from pathlib import Path
from typing import TYPE_CHECKING

from proa import paths
from proa.cli.building import recipe_options
from proa.cli.common import exits, options, progress, workstation
from proa.factory import locks, privileges, recipe
from proa.factory.debian import lock, store
from proa.wire import manifest
from proa.wire.errors import ErrorKind, UserError
from proa.wire.version import Version, VersionError, parse

if TYPE_CHECKING:
    from proa.factory.build import BuildOptions

EPILOG = """\
The first build, and the first one after Debian has published new packages, downloads packages.
Builds are reproducible: the same recipe, version and packages give the same bytes. The release's
packages.lock lists its packages, and $PROA_HOME/packages keeps them (see `proa lock --help`).

Building does not need root where user namespaces are available.

examples:
  proa build --version 1.1.0 --out release-1.1.0
  proa build --recipe web.toml --out web                      use the version in the recipe
  proa build --version 1.2.0 --refresh --out release-1.2.0    use today's Debian packages
  proa build --version 1.1.0 --lock packages.lock --out r     use exactly these packages
  proa build --version 1.1.0 --compression lz4 --out /tmp/r   build faster
  proa build --version 1.1.0 --extensions all --out r         also podman, nfs and others
  proa build --version 1.1.0 --flavours cloud generic --out r for virtual and physical machines
"""

EXITS = {
    0: "built",
    ErrorKind.HOLD: "a hold cannot be satisfied",
    **exits.usual(ErrorKind.FAILED),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--version", metavar="V", help="version, such as 1.2.3 (default: the recipe's)"
    )
    parser.add_argument(
        "--out", required=True, type=Path, metavar="DIR", help="directory to create"
    )
    recipe_options.add_recipe(parser)
    parser.add_argument(
        "--root",
        type=Path,
        metavar="ROOT.json",
        help="TUF root that the machines will trust (default: from `proa keys init`)",
    )
    parser.add_argument(
        "--compression",
        choices=recipe.COMPRESSIONS,
        help="of /usr: zstd is smaller, lz4 is faster (default: the recipe's)",
    )
    packages = parser.add_mutually_exclusive_group()
    packages.add_argument(
        "--refresh", action="store_true", help="check for new Debian packages now, not once a day"
    )
    packages.add_argument(
        "--lock",
        type=Path,
        metavar="FILE",
        help="use the packages in this file from `proa lock`, or from an earlier release",
    )
    recipe_options.add_parts(parser, "build")
    options.add(parser, "--json")


def check(args: argparse.Namespace) -> None:
    plan = recipe.load(args.recipe or recipe.DEFAULT)
    _version(args, plan)
    extensions = plan.chosen_extensions(args.extensions)
    if args.lock:
        locks.check(lock.read(args.lock), plan, extensions, args.flavours, args.architectures)
    workstation.output_directory(args.out)
    if args.root and not args.root.is_file():
        raise UserError(f"{args.root}: no such file", hint="create keys: proa keys init")


def _version(args: argparse.Namespace, plan: recipe.Recipe) -> Version:
    version_text = args.version or plan.version
    if not version_text:
        raise UserError(
            "the release has no version",
            hint='add --version 1.2.3, or write version = "1.2.3" below [os] in your recipe',
            kind=ErrorKind.USAGE,
        )
    try:
        return parse(version_text)
    except VersionError as error:
        raise UserError(f"--version: {error}", kind=ErrorKind.USAGE) from None


def _options(args: argparse.Namespace) -> BuildOptions:
    from proa.factory.build import BuildOptions

    recipe_file = args.recipe or recipe.DEFAULT
    plan = recipe.load(recipe_file)
    return BuildOptions(
        version=_version(args, plan),
        root_json=args.root or paths.fleet_data_dir() / "keys" / "root.json",
        out=args.out.absolute(),
        cache=paths.cache_dir(),
        recipe=recipe_file,
        compression=args.compression,
        refresh=args.refresh,
        extensions=plan.chosen_extensions(args.extensions),
        flavours=tuple(args.flavours),
        architectures=tuple(args.architectures),
        lock=args.lock,
        store=paths.data_dir() / store.DIRECTORY,
    )


def run(args: argparse.Namespace) -> int:
    from proa.factory import build

    privileges.become_root()
    build_options = _options(args)
    version = build_options.version
    _warn_if_published(str(version))
    recipe_options.warn_of_unused_recipe(args, "building")
    with progress.step(f"Building {version}") as step:
        out = build.build(build_options, step.report)
        step.text = f"Built {version}"
    if args.json:
        options.show_json(_summary(out))
    else:
        _show(out)
        print(f"  next: {paths.command()} publish {args.out}")
    return 0


def _summary(out: Path) -> dict[str, object]:
    release = _read_manifest(out)
    return {
        "directory": str(out),
        "version": str(release.version),
        "root_hash": release.root_hash,
        "kernel": release.kernel,
        "packages": len(release.packages),
        "files": {name: file.size for name, file in release.files.items()},
        "variants": [release.variant, *release.variants],
    }


def _show(out: Path) -> None:
    release = _read_manifest(out)
    other_variants = [out / manifest.VARIANTS / name for name in release.variants]
    for directory in (out, *other_variants):
        variant = _read_manifest(directory)
        packages = len(variant.packages)
        mib = variant.files[manifest.USR].size / (1 << 20)
        print(f"{directory}: {packages} packages, kernel {variant.kernel}, /usr {mib:.1f} MiB")
    if "Secure Boot" in release.inputs:
        print("  signed for Secure Boot")
    print(f"  sizes by package: {out / 'sizes.txt'}")


def _read_manifest(directory: Path) -> manifest.Manifest:
    return manifest.load((directory / manifest.MANIFEST).read_bytes())


def _warn_if_published(version: str) -> None:
    from proa.server.repository import catalogue

    repository = paths.data_dir() / "repository"
    published = catalogue.load_or_empty(repository)
    if version in published.versions:
        progress.warn(
            f"warning: {version} is already published in {repository}\n"
            "  A published version cannot be changed. To ship a change, use a higher --version."
        )
