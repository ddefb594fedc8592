"""``proactl containers`` and ``proactl container``: show containers, and import images."""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, size_words

if TYPE_CHECKING:
    from proa.machine.containers.status import View

EPILOG = """\
SOURCE is one of these:
  an LXC or Incus image: rootfs.tar.xz, a directory that contains it, or a unified tarball
  an archive created by `docker save` or an OCI tool, if the image has an init system
  a tar archive of a root directory, or the directory itself

examples:
  sudo proactl container import db rootfs.tar.xz --port 5432 --memory 2G
  sudo machinectl start db        start it
  sudo machinectl enable db       start it at every boot
  sudo machinectl shell db        open a shell in it

To run the same image with Docker: sudo docker import rootfs.tar.xz db
"""


def add(commands: argparse._SubParsersAction[argparse.ArgumentParser]) -> None:
    """Add ``containers`` and ``container`` to the command line of ``proactl``."""
    commands.add_parser("containers", help="show all containers, and why one does not run")
    parser = commands.add_parser("container", help="create a system container from an LXC image")
    actions = parser.add_subparsers(metavar="ACTION", dest="action", required=True)
    new = actions.add_parser(
        "import",
        help="create a system container from an image",
        description="Create a system container (systemd-nspawn) with its own network and users.",
        epilog=EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    new.add_argument("name", metavar="NAME")
    new.add_argument("source", metavar="SOURCE", type=Path)
    new.add_argument(
        "--port", action="append", default=[], help="publish a port: 8080, 80:8080 or 53:53/udp"
    )
    new.add_argument(
        "--volume", action="append", default=[], help="mount a directory: /srv/db:/data"
    )
    new.add_argument("--memory", default="", metavar="SIZE", help="memory limit, such as 512M")
    new.add_argument("--cpus", default="", metavar="NUMBER", help="CPU limit, such as 0.5")
    new.add_argument("--processes", default="", metavar="NUMBER", help="limit of processes")
    new.add_argument(
        "--json", action="store_true", default=argparse.SUPPRESS, help="print one JSON object"
    )


def show(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl containers``."""
    from proa.machine.containers import status

    views = status.gather(system)
    if options.json:
        print(json.dumps([asdict(view) for view in views], indent=1))
    else:
        print(as_text(views) if views else "There are no containers.")
    return 0


def as_text(views: Sequence[View]) -> str:
    """Return a table, with a line below each container that has failed."""
    rows = [("NAME", "STATE", "HEALTH", "MEMORY", "PORTS", "IMAGE")]
    rows += [
        (
            f"{view.name} (user {view.user})" if view.user else view.name,
            view.state,
            view.health or "-",
            "-" if view.memory is None else size_words(view.memory),
            ", ".join(view.ports) or "-",
            view.image,
        )
        for view in views
    ]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row, view in zip(rows, (None, *views), strict=True):
        cells = (f"{cell:<{width}}" for cell, width in zip(row, widths, strict=True))
        lines.append("  ".join(cells).rstrip())
        if view is not None and view.failure:
            failed = f"new version ({view.failed_image}) failed: " if view.failed_image else ""
            lines.append(f"  {failed}{view.failure}")
    return "\n".join(lines)


def run(system: System, options: argparse.Namespace) -> int:
    """Run ``proactl container import``."""
    from proa.machine.cloudconfig import config
    from proa.machine.cloudconfig.document import parse
    from proa.machine.containers import deploy, images

    # The cloud-config has the same options.
    source = options.source.absolute()
    limits = {name: getattr(options, name) for name in ("memory", "cpus", "processes")}
    declared = {
        "name": options.name,
        "engine": "nspawn",
        "image": str(source),
        "ports": options.port,
        "volumes": options.volume,
        **{name: value for name, value in limits.items() if value},
    }
    text = json.dumps({"proa": {"containers": [declared]}})
    read, problems = config.read(parse.load(text))
    if problems:
        raise MachineError(Code.USAGE, problems[0].message.replace("proa.containers[0].", ""))
    (container,) = read.proa.containers
    target = system.path(f"{images.MACHINES}/{container.name}")
    if target.exists():
        hint = f"to replace it, first run: sudo machinectl remove {container.name}"
        message = f"a system container named {container.name} already exists"
        raise MachineError(Code.UNEXPECTED, message, hint)
    images.unpack(system, source, target, container.name)
    deploy.write_unit(system, container)
    document = {"name": container.name, "directory": str(target)}
    hint = f"next: sudo machinectl start {container.name}"
    print(json.dumps(document) if options.json else hint)
    return 0
