"""The last steps of a boot: phone home, print a message, and change the power state."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Mapping

from proa.machine.cloudconfig.apply import Context, scripts
from proa.machine.cloudconfig.changes import ChangePower, PhoneHome, PrintMessage, SeedRandom
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.machine import Machine, Status
from proa.machine.system import CommandFailed, files
from proa.machine.system.assignments import assignments
from proa.machine.system.files import FileProblem

PAUSE = 3.0
"""Seconds between two tries (cloud-init: ``sec_between``)."""

_SMALL = 64 * 1024
_NOTHING = "N/A"  # what cloud-init sends for a missing value


def phone_home(machine: Machine, change: PhoneHome, _context: Context) -> tuple[Status, str]:
    from urllib.parse import quote, urlencode  # few machines phone home

    home = change.home
    name = _line(machine, "/etc/hostname")
    values = {
        "instance_id": change.instance_id,
        "hostname": name.partition(".")[0],
        "fqdn": name,
        **{
            f"pub_key_{kind}": _line(machine, f"/etc/ssh/ssh_host_{kind}_key.pub")
            for kind in ("rsa", "ecdsa", "ed25519")
        },
    }
    form = urlencode({key: values.get(key) or _NOTHING for key in home.post}).encode()
    url = fill(home.url, {"INSTANCE_ID": quote(change.instance_id, safe="")})
    tried = 1
    while True:
        try:
            machine.post(url, form)
            return "done", ""
        except CommandFailed as error:
            if tried == home.tries:
                raise CommandFailed(f"{error}, after {tried} tries") from None
        tried += 1
        machine.sleep(PAUSE)


def _line(machine: Machine, path: str) -> str:
    try:
        file = files.read(machine.root, path, _SMALL)
    except (FileProblem, OSError):
        return ""
    return file.content.decode("utf-8", "replace").strip() if file else ""


def print_message(machine: Machine, change: PrintMessage, _context: Context) -> tuple[Status, str]:
    uptime = _line(machine, "/proc/uptime").partition(" ")[0]
    release = assignments(_line(machine, "/usr/lib/os-release"))
    values = {
        "version": release.get("IMAGE_VERSION", "unknown"),
        "timestamp": time.strftime("%a, %d %b %Y %H:%M:%S %z"),
        "datasource": _source(machine),
        "uptime": uptime or "0",
    }
    values |= {name.upper(): value for name, value in values.items()}
    body = change.text.removeprefix("## template: jinja\n").removeprefix("## template:jinja\n")
    for line in fill(body, values).split("\n"):
        machine.say(printable(line, 500))
    return "done", ""


def fill(text: str, values: Mapping[str, str]) -> str:
    """Replace ``$name``, ``${name}`` and ``{{ name }}`` if the name is known."""

    def value(match: re.Match[str]) -> str:
        name = match[1] or match[2] or match[3]
        return values.get(name, match[0])

    return re.sub(r"\$([A-Za-z_]+)|\$\{([A-Za-z_]+)\}|\{\{ ?([A-Za-z_]+) ?\}\}", value, text)


def _source(machine: Machine) -> str:
    """Return the source of the document, from the status that the first stage wrote."""
    import json

    try:
        file = files.read(machine.root, "/run/proa/cloudinit.json", 4 * 1024 * 1024)
        content = json.loads(file.content) if file else {}
        return str(content.get("source") or "none")
    except (FileProblem, OSError, ValueError, AttributeError, RecursionError):
        return "none"


CONDITION_TIMEOUT = 600.0
"""Seconds."""


def change_power(machine: Machine, change: ChangePower, _context: Context) -> tuple[Status, str]:
    power = change.power
    if power.condition is not None:
        name = "power-condition"
        content = power.condition
        code = scripts.execute(machine, name, content, change.instance_id, CONDITION_TIMEOUT)
        if code:
            detail = "" if code == 1 else f": exit status {code}, which is neither 0 nor 1"
            return "skipped" if code == 1 else "kept", f"its condition is not met{detail}"
    message = (power.message,) if power.message else ()
    machine.run(("shutdown", f"--{power.mode}", "--", power.delay, *message), b"")
    return "done", ""


def seed_random(machine: Machine, change: SeedRandom, _context: Context) -> tuple[Status, str]:
    """Add bytes to the kernel's entropy pool, without credit: they may be public."""
    path = machine.root / "dev/urandom"
    descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        os.write(descriptor, change.data)
    finally:
        os.close(descriptor)
    return "done", ""
