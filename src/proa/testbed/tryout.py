"""Try a recipe: build the next version, update a test machine to it, and return the verdict.

From its first try on, the machine has its own copy of the repository and its own channel. So tried
versions never reach other machines, use up no version number, and are deleted with the machine.
"""

from __future__ import annotations

import functools
import os
import re
import shutil
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from proa import paths
from proa.factory import cache
from proa.factory.publish import listed
from proa.progress import Report, StartStep
from proa.release.payloads import PayloadOptions
from proa.release.publish import PublishOptions
from proa.server.updates import channels, inventory
from proa.testbed import process, trial, up
from proa.testbed.guest import READ_VERSION, Guest
from proa.testbed.machines.machine import Machine
from proa.testbed.machines.qemu import Accelerator
from proa.testbed.site import Site
from proa.testbed.trial import MachineVerdict
from proa.wire.errors import ErrorKind, UserError
from proa.wire.health import Verdict
from proa.wire.manifest import MANIFEST
from proa.wire.version import parse

_TIMEOUT = 3600.0  # seconds: three emulated boots that wait for their health check
_NOTHING_WORSE = "nothing is worse than before"


@dataclass(frozen=True)
class TryOptions:
    """What to build, and the machine to try it on."""

    recipe: Path
    machine: up.MachineOptions
    extensions: Sequence[str] = ()
    refresh: bool = False
    """Whether to ask the mirror for new packages now, instead of once a day."""


@dataclass(frozen=True)
class TryResult:
    """The machine's verdict on a version. These are also the fields of ``proa try --json``."""

    version: str
    verdict: Verdict
    reason: str
    running: str
    """The version that the machine runs now."""
    release: str
    """The directory of the build."""
    accelerator: Accelerator


def run(home: Site, options: TryOptions, step: StartStep) -> TryResult:
    """Try a build on a test machine, which is started or created if necessary.

    Raises :class:`UserError` if the machine does not reach a verdict.
    """
    machine = _start_machine(home, options.machine, step)
    name = options.machine.name
    channel = re.sub(r"[^A-Za-z0-9._-]", "-", f"try-{name}")[:64]
    release = machine.directory / "release"
    repository = machine.directory / up.OWN_REPOSITORY
    with up.locked(home.machines, name), machine.shell(home.ssh_key) as remote:
        running = machine.wait_until(
            remote,
            lambda shell: shell.run(READ_VERSION),
            what="answer by ssh",
            timeout=up.BOOT_TIMEOUT,
        )
        version = _unused_version(home, repository, running)
        with step(f"Building {version}") as progress:
            home.build(
                version,
                release,
                progress.report,
                recipe=options.recipe,
                extensions=options.extensions,
                refresh=options.refresh,
                architectures=[machine.record.architecture],
            )
        with step(f"Making a delta from {running}") as progress:
            _prepare_repository(home, machine, running)
            home.publish(
                release,
                _publish_options(repository, running),
                progress.report,
                repository=repository,
                passphrase_file=options.machine.passphrase_file,
            )
        with home.fleet(repository) as fleet:
            channels.set_channel(fleet, channel, version, create=True, force=True)
        with step(f"Updating machine {name!r}") as progress:
            ask_server = functools.partial(_reported_verdict, home, channel, progress.report)
            guest = Guest(machine, remote, progress.report, _TIMEOUT, ask_server)
            result = trial.try_update(guest, channel, version)
            if result.judged is None:
                raise UserError(result.reason, hint=result.hint)
    return TryResult(
        version=version,
        verdict=result.judged.verdict,
        reason=result.reason,
        running=result.judged.running,
        release=str(release),
        accelerator=machine.record.accelerator,
    )


def _start_machine(home: Site, options: up.MachineOptions, step: StartStep) -> Machine:
    machine, _ = up.up(home, options, step)
    if options.nspawn is False and machine.record.accelerator is Accelerator.NSPAWN:
        message = f"machine {options.name!r} runs in systemd-nspawn, not QEMU"
        hint = f"use another --name, or remove it: {paths.command()} down --name {options.name}"
        raise UserError(message, hint=hint, kind=ErrorKind.USAGE)
    return machine


def next_version(running: str, used: Iterable[str]) -> str:
    """Return a new pre-release that a machine with the version ``running`` would install."""
    numbers = (re.search(r"-try\.(\d+)$", version) for version in (running, *used))
    suffix = f"-try.{max((int(number[1]) for number in numbers if number), default=0) + 1}"
    base = up.next_version([running])
    return (base if parse(base + suffix) > parse(running) else up.next_version([base])) + suffix


def _unused_version(home: Site, repository: Path, running: str) -> str:
    # The server also remembers the failures of an earlier machine with this name.
    with home.fleet() as fleet:
        offered = [channel.version or "" for channel in channels.list_channels(fleet)]
    published = [release.version for release in listed(repository)]
    return next_version(running, [*offered, *published])


def _publish_options(repository: Path, running: str) -> PublishOptions:
    """Return options that make only the delta that the machine needs."""
    usable = {release.version for release in listed(repository) if not release.withdrawn}
    origins = (running,) if running in usable else ()
    return PublishOptions(payloads=PayloadOptions(deltas=0, origins=origins, full=False))


def _prepare_repository(home: Site, guest: Machine, running: str) -> None:
    """Let the machine's update server use its own repository, without the images of old tries."""
    repository = guest.directory / up.OWN_REPOSITORY
    if not repository.exists():
        if guest.record.server:
            process.stop(guest.record.server)
        # The machine would reject a new repository: its metadata would look like a rollback.
        with cache.scratch(guest.directory) as work:
            skip = shutil.ignore_patterns("patches", "*lock")
            shutil.copytree(home.repository, work / "copy", ignore=skip, copy_function=_link)
            (work / "copy").rename(repository)
        up.serve(home, guest)
    for file in repository.glob("**/targets/*-try.*/*"):
        if file.parent.name != running and not file.name.endswith(MANIFEST):
            file.unlink()


def _link(source: str, target: str) -> None:
    """Copy a file that is never changed in place."""
    try:
        os.link(source, target)
    except OSError:
        shutil.copy2(source, target)


def _reported_verdict(
    home: Site, group: str, report: Report, version: str
) -> MachineVerdict | None:
    """Return the verdict on a version that the machine of a group has sent to its server."""
    with home.fleet() as fleet:
        machines = inventory.list_machines(fleet, group=group).machines
    if not machines:
        return None
    machine = max(machines, key=lambda candidate: candidate.last_seen)
    if (sent := machine.verdict) and sent.version == version:
        reason = sent.sentence or _NOTHING_WORSE
        return MachineVerdict(Verdict(sent.verdict), reason, machine.version)
    report(f"{version} is on trial" if machine.version == version else f"starting {version}")
    return None
