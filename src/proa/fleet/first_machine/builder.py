"""Build releases on a server, with os/builder.sh. Its directory there has::

source/     this Proa, and the list of the Debian packages that it needs
fleet/      the recipe, autopilot.toml, and the files that they name
settings/   the variables of server.env
token       the autopilot's login
home/       Proa's data: the public roots, perhaps a signing key, and the autopilot's state
cache/ root/
"""

from __future__ import annotations

import re
import shlex
import subprocess
from collections import deque
from collections.abc import Mapping, Sequence
from pathlib import Path

from proa import __version__
from proa.fleet.directory import Fleet
from proa.fleet.first_machine import signing
from proa.fleet.first_machine.inputs import Inputs
from proa.progress import WARNING, Progress, Report
from proa.ssh import transfer
from proa.ssh.connection import Remote
from proa.ssh.transfer import Files
from proa.wire import variant
from proa.wire.errors import UserError
from proa.wire.text import printable

HOME = "/var/lib/proa-builder"
UNIT = "proa-autopilot.service"
_UNPUBLISHED = ("disk.raw", "initrd", "vmlinuz")


def outdated(remote: Remote, directories: Mapping[str, Files]) -> dict[str, Files]:
    """Return those of the directories that the server lacks, or has with other content."""
    there = transfer.read(remote, f"{HOME}/source/version")
    if _numbers(there) > _numbers(__version__):
        message = f"the fleet uses Proa {printable(there)}, but this computer has {__version__}"
        raise UserError(message, hint="upgrade Proa on this computer")
    return {
        name: files
        for name, files in directories.items()
        if not transfer.has(remote, f"{HOME}/{name}", transfer.fingerprint(files))
    }


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall("[0-9]+", version)[:3]]


def send(remote: Remote, directories: Mapping[str, Files], report: Report) -> None:
    """Replace directories. An interrupted run of the autopilot continues at its next start."""
    remote.run(f"systemctl stop {UNIT} 2> /dev/null || true", seconds=300)
    for name, files in directories.items():
        transfer.send(remote, f"{HOME}/{name}", files, transfer.fingerprint(files), report)


def build(
    fleet: Fleet,
    remote: Remote,
    inputs: Inputs,
    version: str,
    variants: Sequence[str],
    out: Path,
    progress: Progress,
) -> None:
    """Build a release on a server, and download the files that are published to ``out``.

    It gets the ``variants`` that machines need, besides those of the recipe.
    """
    arguments = ["build", "--version", version, "--recipe", inputs.recipe_path]
    arguments += ["--root", "/builder/roots/root.json", "--out", "/builder/release"]
    plan = inputs.recipe
    arguments += ["--flavours", plan.kernel, *plan.flavours, *map(variant.flavour, variants)]
    arguments += ["--architectures", *plan.architectures, *map(variant.architecture, variants)]
    if inputs.settings.extensions:
        arguments += ["--extensions", *inputs.settings.extensions]
    with progress.step(f"Building {version} on the server") as step:
        directories = {**inputs.directories, "roots": signing.for_builds(fleet)}
        send(remote, outdated(remote, directories), step.report)
        # The build of an interrupted command may still run.
        remote.run(f"flock {HOME}/lock rm -rf {HOME}/release", seconds=3600)
        run(remote, arguments, step.report)
    with progress.step(f"Downloading {version}") as step:
        selection = [*(f"--exclude={name}" for name in _UNPUBLISHED), "."]
        transfer.receive(remote, f"{HOME}/release", selection, out, step.report)
        remote.run(f"rm -rf {HOME}/release")


def command(arguments: Sequence[str]) -> str:
    """Return the shell command that runs `proa` on the server. Applications come first."""
    limited = "systemd-run --quiet --collect --scope --slice=proabuilder choom -n 1000 --"
    script = shlex.join(["nice", "bash", f"{HOME}/source/os/builder.sh", *arguments])
    return f"if [ -d /usr/lib/proa ]; then {limited} {script}; else {script}; fi"


def run(remote: Remote, arguments: Sequence[str], report: Report) -> None:
    """Run a `proa` command on the server, and show its progress."""
    last = deque[str](maxlen=20)
    with subprocess.Popen(
        remote.command(command(arguments)),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        encoding="utf-8",
        errors="replace",
    ) as ssh:
        for line in (printable(line.rstrip()) for line in ssh.stdout or ()):
            if line.startswith("▸"):
                report(line.strip("▸… ").split(": ", 1)[-1])
            elif line.startswith(WARNING):
                report(line)
            else:
                last.append(f"\n  {line}")
    if ssh.returncode:
        message = f"the build on {remote.target} has failed:{''.join(last)}"
        raise UserError(message, hint="nothing was erased; correct this, and repeat the command")
