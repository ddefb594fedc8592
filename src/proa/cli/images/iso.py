"""Put a cloud-config into a CD image of Proa, or onto a configuration disk."""

from __future__ import annotations

import argparse
from pathlib import Path

from proa.cli.common import exits, progress, workstation
from proa.factory.platforms import iso
from proa.machine.cloudconfig import seed
from proa.testbed.machines import configdrive
from proa.wire.errors import ErrorKind, UserError

EPILOG = """\
The system that starts from the CD or USB stick uses this cloud-config, unless another one is
available. Anyone who has the image can read it.

`cidata` writes a small disk with only the configuration. Attach it to a virtual machine.

examples:
  proa iso customize proa-1.1.0.iso --config user-data --out web.iso
  proa iso cidata --config user-data --hostname web-1 --out web-1.iso
"""

EXITS = {
    0: "written",
    **exits.usual(ErrorKind.FAILED),
}


def arguments(parser: argparse.ArgumentParser) -> None:
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    customize = actions.add_parser("customize", help="write a copy with another cloud-config")
    customize.add_argument(
        "image", type=Path, metavar="IMAGE", help="a CD image that `proa image iso` has made"
    )
    cidata = actions.add_parser("cidata", help="write a configuration disk for one machine")
    cidata.add_argument(
        "--hostname", required=True, type=workstation.machine_name, help="the machine's hostname"
    )
    for action in (customize, cidata):
        action.add_argument(
            "--config", required=True, type=Path, metavar="FILE", help="the cloud-config"
        )
        action.add_argument(
            "--out", required=True, type=Path, metavar="FILE", help="the image to write"
        )


def run(args: argparse.Namespace) -> int:
    files = seed.read(args.config, progress.warn)
    if args.out.exists() and args.out.samefile(args.config):
        raise UserError(
            f"--out would overwrite the cloud-config {args.config}", kind=ErrorKind.USAGE
        )
    if args.action == "cidata" and "meta-data" in files:
        raise UserError(
            f"--hostname would replace {args.config}/meta-data; remove it", kind=ErrorKind.USAGE
        )
    try:
        if args.action == "cidata":
            names = f'instance-id: "{args.hostname}"\nlocal-hostname: "{args.hostname}"\n'
            configdrive.write_iso(args.out, "cidata", {**files, "meta-data": names})
        else:
            iso.customize(args.image, files["user-data"], args.out)
    except OSError as error:
        where = error.filename or args.out
        raise UserError(f"cannot write the image: {where}: {error.strerror}") from None
    print(f"Wrote {args.out} with the cloud-config {args.config}")
    return 0
