"""Make images of a release for clouds, hypervisors and network boot."""

from __future__ import annotations

import argparse
import json
import sys
from pathlib import Path

from proa import paths
from proa.cli.common import exits, options, progress, workstation
from proa.factory import privileges
from proa.factory.debian import sdk
from proa.factory.platforms.table import PLATFORMS, platforms_for
from proa.wire import variant
from proa.wire.architecture import ARCHITECTURES, Architecture
from proa.wire.errors import ErrorKind, UserError
from proa.wire.manifest import MANIFEST

EPILOG = f"""\
platforms:
{chr(10).join(f"  {name:<13}{platform.title}" for name, platform in PLATFORMS.items())}

Images for iso and pxe get the generic kernel if the release has it, and the others its default one.

The file images.json lists the images with their hashes, and the commands that start a machine. It
is signed with the key that signs releases: see images.json.sig.

examples:
  proa image openstack --release release-1.1.0 --out images
  proa image ec2 gce --release release-1.1.0 --out images --config user-data
  proa image all --release release-1.1.0 --out images
  proa image qemu --release release-1.1.0 --out images --flavour generic
  proa image ec2 --release release-1.1.0 --out images --architecture arm64
"""

EXITS = {
    0: "made",
    **exits.usual(ErrorKind.FAILED),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("platforms", nargs="+", metavar="PLATFORM", help='or "all"')
    parser.add_argument(
        "--release", required=True, type=Path, metavar="DIR", help="a release that was built"
    )
    parser.add_argument(
        "--out", required=True, type=Path, metavar="DIR", help="directory to create"
    )
    parser.add_argument(
        "--config", type=Path, metavar="FILE", help="put this cloud-config into the images"
    )
    parser.add_argument(
        "--flavour", choices=variant.FLAVOURS, help="use this kernel for all platforms"
    )
    parser.add_argument(
        "--architecture", choices=ARCHITECTURES, help="the processor (default: the release's first)"
    )
    workstation.add(parser, "--keys", "--passphrase-file")
    options.add(parser, "--json")


def _platforms(args: argparse.Namespace) -> list[str]:
    return list(PLATFORMS if args.platforms == ["all"] else dict.fromkeys(args.platforms))


def _available(args: argparse.Namespace, target: Architecture) -> list[str]:
    """Return the chosen platforms. "all" means those that have the architecture."""
    available = platforms_for(target)
    lacking = [name for name in _platforms(args) if name not in available]
    if lacking and args.platforms != ["all"]:
        raise UserError(
            f"there is no {target.name} image for {', '.join(lacking)}: "
            "Proa supports only its x86 machines",
            hint=f"{target.name} has images for: {', '.join(available)}",
            kind=ErrorKind.USAGE,
        )
    return [name for name in _platforms(args) if name in available]


def check(args: argparse.Namespace) -> None:
    platforms = _platforms(args)
    for name in platforms:
        if name not in PLATFORMS:
            platform_names = ", ".join(PLATFORMS)
            raise UserError(
                f"unknown platform {name!r}",
                hint=f"known: {platform_names}, all",
                kind=ErrorKind.USAGE,
            )
    fixed = [name for name in platforms if not PLATFORMS[name].configurable]
    if args.config and fixed:
        hint = "make these images without --config"
        raise UserError(
            f"--config does not work for {', '.join(fixed)}", hint=hint, kind=ErrorKind.USAGE
        )
    workstation.output_directory(args.out)
    if not (args.release / MANIFEST).is_file():
        hint = "use the directory that `proa build --out` wrote"
        raise UserError(f"{args.release} is not a release: it has no {MANIFEST}", hint=hint)


def run(args: argparse.Namespace) -> int:
    from proa.factory.platforms import make
    from proa.factory.signing import secureboot, ssh

    target = make.architecture_of(args.release, args.architecture or "")
    platforms = _available(args, target)
    privileges.become_root()
    try:
        config = args.config.read_bytes() if args.config else b""
    except OSError as error:
        raise UserError(f"cannot read {args.config}: {error.strerror}") from None
    key = ssh.signer(args.keys, workstation.passphrase(args.passphrase_file))
    with progress.step("Making images") as step:
        tools = sdk.latest(paths.cache_dir(), "usr/bin/xorriso", step.report, target)
        index = make.make(
            platforms,
            args.release,
            args.out,
            paths.cache_dir(),
            tools,
            step.report,
            key,
            config,
            secureboot.find(args.keys),
            args.flavour or "",
            target.name,
        )
        step.text = f"Made images of {index['version']}"
    physical = (
        index["platforms"][name]["variant"] for name in platforms if PLATFORMS[name].generic
    )
    if variant.CLOUD in map(variant.flavour, physical) and not args.flavour:
        print(
            f"warning: {index['version']} cannot use the network cards of most physical machines;"
            ' for these, build it with flavours = ["generic"] below [kernel] in its recipe',
            file=sys.stderr,
        )
    if args.json:
        print(json.dumps(index, indent=1))
        return 0
    for name, file in index["files"].items():
        print(f"{options.size(file['size']):>9}  {args.out / name}")
    for name in platforms:
        platform = index["platforms"][name]
        print(f"\n{platform['title']}: the cloud-config comes from {platform['configuration']}")
        print("\n".join(f"  {command}" for command in platform["start"]))
    return 0
