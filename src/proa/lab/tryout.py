"""Try a recipe: build the next version, update a test machine to it, and return the verdict.

The machine gets a group of its own. That group follows a channel with the new version until the
verdict is known, and ``alpha`` again afterwards. So no other machine is offered the version.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from proa import paths
from proa.factory import publish, recipe
from proa.lab import up
from proa.lab.machines.machine import Machine
from proa.lab.machines.qemu import Accelerator
from proa.lab.machines.shell import Shell, ShellError
from proa.lab.site import Report, Site
from proa.machine.system.errors import Code
from proa.server import admin
from proa.wire.errors import UserError
from proa.wire.version import parse

_KEEP = 3  # directories of releases that were only tried
_TIMEOUT = 3600.0  # seconds: three emulated boots that wait for their health check
_ASK_SECONDS = 90.0
_NOTHING_WORSE = "nothing is worse than before"

_VERSION = ". /etc/os-release; echo $IMAGE_VERSION"
_STATE = f"{_VERSION}; sudo cat /var/lib/proa/update/state.json"


@dataclass(frozen=True)
class Request:
    """What to try. Without ``version``, it is the recipe's if that is new, or else the next one."""

    recipe: Path
    version: str = ""
    build_options: Sequence[str] = ()
    publish_options: Sequence[str] = ()


@dataclass(frozen=True)
class Result:
    """The ``verdict`` on ``version`` is good, bad or inconclusive. The machine is ``running``."""

    version: str
    verdict: str
    reason: str
    running: str
    release: str
    accelerator: Accelerator


def run(home: Site, options: up.MachineOptions, request: Request, step: up.Step) -> Result:
    """Try a recipe on a test machine, which is started or created if necessary."""
    name, wanted = options.name, recipe.load(request.recipe).version
    choose_version(up.used_versions(home), request.version, wanted)
    guest, _ = up.up(home, options, step)
    engine = guest.record.accelerator
    if options.nspawn is False and engine is Accelerator.NSPAWN:
        hint = f"use another --name, or remove it: {paths.command()} down --name {name}"
        raise UserError(f"machine {name!r} runs in systemd-nspawn, not QEMU", hint=hint, code=2)
    with up.locked(home.machines, name), guest.shell(home.ssh_key) as remote:
        running = guest.wait_until(
            remote, lambda shell: shell.run(_VERSION), what="answer by ssh", timeout=up.BOOT_TIMEOUT
        )
        version = choose_version([running, *up.used_versions(home)], request.version, wanted)
        _make(home, version, running, request, step)
        with _offered(home, name, version) as group:
            with step(f"Updating machine {name!r} to {version}") as progress:
                _update(guest, remote, group, version, progress.report)
            with step("Waiting for the verdict") as progress:
                verdict, reason, running = _wait(
                    home, guest, remote, group, version, progress.report
                )
    return Result(version, verdict, reason, running, str(home.release(version)), engine)


def choose_version(used: Sequence[str], requested: str, in_recipe: str) -> str:
    """Return the version to build. Machines install only newer versions."""
    newest = max(used, key=parse, default=up.FIRST_VERSION)
    if (wanted := requested or in_recipe) and parse(wanted) > parse(newest):
        return wanted
    if requested:
        hint = "choose a higher version, or leave out --version"
        raise UserError(f"{requested} is not newer than {newest}", hint=hint, code=2)
    return up.next_version([newest])


def verdict_in(state: Mapping[str, Any], version: str) -> tuple[str, str] | None:
    """Return the verdict on a version and its reason from the updater's state, if it has one."""
    if (outcome := state.get("outcome")) and outcome["version"] == version:
        return outcome["verdict"], outcome["sentence"]
    # Older releases record only failures. A version is held if the owner has rolled it back.
    for verdict, avoided in (("bad", "failed"), ("inconclusive", "held")):
        if version in state.get(avoided, {}):
            return verdict, state[avoided][version]["reason"]
    return None


def _make(home: Site, version: str, running: str, request: Request, step: up.Step) -> None:
    """Build a version, and publish it with the one delta that the machine needs."""
    for old in publish.only_tried(home.repository)[: 1 - _KEEP]:
        shutil.rmtree(home.release(old), ignore_errors=True)
    with step(f"Building {version}") as progress:
        options = ("--recipe", str(request.recipe), *request.build_options)
        release = up.build(home, version, progress.report, options)
    with step(f"Publishing {version} with a delta from {running}") as progress:
        usable = {one.version for one in publish.listed(home.repository) if not one.withdrawn}
        origin = ("--from", running) if running in usable else ()
        try:
            home.proa(
                *("publish", release, "--no-full", "--deltas", "0", *origin),
                *request.publish_options,
                report=up.without_title(progress.report),
            )
        except BaseException:
            shutil.rmtree(release)
            raise
        publish.mark_only_tried(home.repository, version, True)


@contextlib.contextmanager
def _offered(home: Site, machine: str, version: str) -> Iterator[str]:
    """Offer a version to the group of one machine, and yield the name of that group."""
    name = re.sub(r"[^A-Za-z0-9._-]", "-", f"try-{machine}")[:64]
    database, now = home.database, datetime.now(UTC)
    admin.set_channel(database, home.repository, name, version, now, create=True, force=True)
    admin.set_group(database, name, name, now)
    try:
        yield name
    finally:
        admin.set_group(database, name, up.CHANNEL, datetime.now(UTC))


def _update(guest: Machine, remote: Shell, group: str, version: str, report: Report) -> None:
    """Stage a version and start it, even if somebody is logged in or reboots are off."""
    settings = f"-e '1i GROUP={group}' -e '1i REBOOT_DELAY=0' -e '/^GROUP=/d;/^REBOOT_DELAY=/d'"
    command = f"sudo sed -i {settings} /etc/proa/update.conf && sudo proactl update --json"

    def update(shell: Shell) -> Mapping[str, Any] | None:
        output = shell.run(command, timeout=_TIMEOUT, check=False)
        start = re.search(r"^\{", output, re.MULTILINE)
        if start is None:
            raise UserError(f"cannot run `proactl update` on the machine:\n{output}")
        answer: Mapping[str, Any] = json.JSONDecoder().raw_decode(output, start.start())[0]
        if answer["code"] not in (Code.BUSY, Code.ON_TRIAL):
            return answer
        report(f"waiting: {answer['error']}")
        time.sleep(5)
        return None

    answer = guest.wait_until(remote, update, what="update", timeout=_TIMEOUT)
    if answer["code"] == Code.FAILED_BEFORE:  # the machine's own timer was faster
        return
    if answer["code"]:
        message = f"the machine cannot install {version}: {answer['error']}"
        raise UserError(message, hint=answer.get("hint"))
    if answer["version"] != version and remote.run(_VERSION) != version:
        raise UserError(
            f"the machine was not offered {version}",
            hint=f"check SERVER in its update.conf, or start again with `{paths.command()} down`",
        )
    if answer["staged"] and not answer.get("reboot", "").startswith("it starts"):
        with contextlib.suppress(ShellError):
            remote.run("sudo systemctl reboot", timeout=30)


def _wait(
    home: Site, guest: Machine, remote: Shell, group: str, version: str, report: Report
) -> tuple[str, str, str]:
    """Return the verdict, its reason and the running version."""
    asked = time.monotonic()
    remote.close()

    def look(shell: Shell) -> tuple[str, str, str] | None:
        nonlocal asked
        # SSH takes seconds of an emulated processor, so prefer what the machine has reported.
        known = [m for m in admin.list_machines(home.database) if m.machine.group_name == group]
        if last := max(known, key=lambda one: one.machine.last_seen, default=None):
            running, outcome = last.machine.version, last.outcome
            if outcome and outcome.version == version:
                return outcome.verdict, outcome.sentence or _NOTHING_WORSE, running
            report(f"{version} is on trial" if running == version else f"starting {version}")
        if time.monotonic() < asked + _ASK_SECONDS:
            return None
        asked = time.monotonic()
        return _ask(shell, version)

    return guest.wait_until(remote, look, what=f"verdict on {version}", timeout=_TIMEOUT)


def _ask(remote: Shell, version: str) -> tuple[str, str, str] | None:
    """Ask the machine itself, in case it cannot report."""
    running, _, text = remote.run(_STATE, check=False).partition("\n")
    try:
        state = json.loads(text[text.index("{") :])
    except ValueError:  # the machine is shutting down
        return None
    if verdict := verdict_in(state, version):
        return *verdict, running
    if running != version and not state["candidate"]:
        hint = f"`{paths.command()} ssh proactl status` shows why"
        raise UserError(f"{version} is no longer staged", hint=hint)
    return None
