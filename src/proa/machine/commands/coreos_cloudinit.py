"""``coreos-cloudinit`` with the flags and exit codes of the original, for scripts that call it.

Documents are applied as at boot. ``-validate`` reports Proa's problems, not those of CoreOS.

Exit status: 0 success, 1 failure, 2 usage.
"""

from __future__ import annotations

import queue
import re
import socket
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

from proa.machine.cloudconfig.boot import Boot
from proa.machine.cloudconfig.changes import (
    WORKSPACE,
    AuthorizeKeys,
    Change,
    RunScript,
    StartScript,
)
from proa.machine.cloudconfig.document import MAX_BYTES, Refused
from proa.machine.cloudconfig.document.metadata import NO_METADATA
from proa.machine.cloudconfig.document.parse import gunzip
from proa.machine.cloudconfig.document.parts import kind_of
from proa.machine.cloudconfig.document.values import clean_path
from proa.machine.cloudconfig.history import plan_input
from proa.machine.cloudconfig.machine import Machine, run_program
from proa.machine.cloudconfig.plan import plan_for
from proa.machine.cloudconfig.sources import Source, find_named
from proa.machine.cloudconfig.validation import examine
from proa.machine.commands import sudo
from proa.machine.system import files
from proa.wire.record import replace

VERSION = "1.14.0+proa"
"""The last version of the original, which this program follows."""

FIRST_PAUSE, LONGEST_PAUSE, TIMEOUT = 0.1, 30.0, 300.0
"""Seconds: the first and longest pause between attempts to read a source, and the time limit."""

OK = 0
FAILED = 1
USAGE = 2
KEY_NAME = "coreos-cloudinit"


# Flags.


HELP = f"""\
Usage of coreos-cloudinit:
  -convert-netconf string
    \tRead the network config provided in cloud-drive and translate it from the specified format \
into networkd unit files
  -from-cloudsigma-metadata
    \tDownload data from CloudSigma server context
  -from-configdrive string
    \tRead data from provided cloud-drive directory
  -from-digitalocean-metadata string
    \tDownload DigitalOcean data from the provided url
  -from-ec2-metadata string
    \tDownload EC2 data from the provided url
  -from-file string
    \tRead user-data from provided file
  -from-gce-metadata string
    \tDownload GCE data from the provided url
  -from-metadata-service
    \t[DEPRECATED - Use -from-ec2-metadata] Download data from metadata service
  -from-packet-metadata string
    \tDownload Packet data from metadata service
  -from-proc-cmdline
    \tParse /proc/cmdline for 'cloud-config-url=<url>', using the cloud-config served by an HTTP \
GET to <url>
  -from-url string
    \tDownload user-data from provided url
  -from-vmware-guestinfo
    \tRead data from VMware guestinfo
  -from-vmware-ovf-env string
    \tRead data from OVF Environment
  -from-waagent string
    \tRead data from provided waagent directory
  -ignore-failure
    \tExits with 0 status in the event of malformed input from user-data
  -oem string
    \tUse the settings specific to the provided OEM
  -ssh-key-name string
    \tAdd SSH keys to the system with the given name (default "{KEY_NAME}")
  -validate
    \t[EXPERIMENTAL] Validate the user-data but do not apply it to the system
  -version
    \tPrint the version and exit
  -workspace string
    \tBase directory coreos-cloudinit should use to store data (default "{WORKSPACE}")"""
_FLAGS = dict(re.findall(r"^  -(\S+)( string)?$", HELP, re.MULTILINE))
"""The flags, and " string" for those with a value."""

_OEMS = {
    "azure": "-from-waagent=/var/lib/waagent",
    "cloudsigma": "-from-cloudsigma-metadata",
    "digitalocean": "-from-digitalocean-metadata=http://169.254.169.254/",
    "ec2-compat": "-from-ec2-metadata=http://169.254.169.254/ -from-configdrive=/media/configdrive",
    "gce": "-from-gce-metadata=http://metadata.google.internal/",
    "packet": "-from-packet-metadata=https://metadata.packet.net/",
    "rackspace-onmetal": "-from-configdrive=/media/configdrive -convert-netconf=debian",
    "vmware": "-from-vmware-guestinfo -convert-netconf=vmware",
}
"""The flags for which ``-oem`` stands."""
_FORMATS = {"debian": "eni", "packet": "", "vmware": "vmware"}
"""Formats of ``-convert-netconf``, and their kinds in :mod:`metadata`."""

_NO_SOURCE = (
    "Provide at least one of --from-file, --from-configdrive, --from-ec2-metadata, "
    "--from-gce-metadata, --from-cloudsigma-metadata, --from-packet-metadata, "
    "--from-digitalocean-metadata, --from-vmware-guestinfo, --from-waagent, --from-url or "
    "--from-proc-cmdline"
)


class _Usage(Exception):
    """The command line is invalid. The message is the one of Go's ``flag`` package."""


def parse(arguments: Sequence[str]) -> dict[str, str]:
    """Parse flags like Go's ``flag`` package: ``-x``, ``--x``, ``-x=v`` and ``-x v``.

    Disabled boolean flags are left out. Other arguments are ignored, as in the original.
    """
    values: dict[str, str] = {}
    remaining = list(arguments)
    while remaining:
        word = remaining.pop(0)
        if not word.startswith("-") or word in ("-", "--"):
            break
        name, equals, value = word.removeprefix("-").removeprefix("-").partition("=")
        if name in ("h", "help"):
            raise _Usage("")
        if name not in _FLAGS:
            raise _Usage(f"flag provided but not defined: -{name}")
        if _FLAGS[name] and not equals:
            if not remaining:
                raise _Usage(f"flag needs an argument: -{name}")
            value = remaining.pop(0)
        elif not _FLAGS[name]:
            value = _switch(name, value if equals else "true")
        values[name] = value
    return {name: value for name, value in values.items() if value}


def _switch(name: str, value: str) -> str:
    if value in ("1", "t", "T", "true", "TRUE", "True"):
        return "true"
    if value in ("0", "f", "F", "false", "FALSE", "False"):
        return ""
    raise _Usage(f'invalid boolean value "{value}" for -{name}: parse error')


# Sources.

SOURCES: Mapping[str, tuple[str, str]] = {
    "from-file": ("local-file", "file"),
    "from-url": ("url", "url"),
    "from-configdrive": ("cloud-drive", "config-drive"),
    "from-metadata-service": ("ec2-metadata-service", "ec2"),
    "from-ec2-metadata": ("ec2-metadata-service", "ec2"),
    "from-gce-metadata": ("gce-metadata-service", "gce"),
    "from-cloudsigma-metadata": ("server-context", ""),
    "from-digitalocean-metadata": ("digitalocean-metadata-service", "digitalocean"),
    "from-waagent": ("waagent", "waagent"),
    "from-packet-metadata": ("packet-metadata-service", ""),
    "from-proc-cmdline": ("proc-cmdline", "url"),
    "from-vmware-guestinfo": ("vmware", "vmware"),
    "from-vmware-ovf-env": ("vmware", "ovf"),
}
"""By flag: the original's name of the source, and its kind in :func:`find_named`, or "" if it is
not supported."""


def _read(name: str, value: str, machine: Machine, timeout: float) -> Source | None:
    """Read the source of a flag; return ``None`` if it is not available yet.

    ``timeout`` is the time limit for the network in seconds.
    """
    _, kind = SOURCES[name]
    if kind == "file":
        path = Path(value)
        if not path.exists():
            return None
        with path.open("rb") as file:
            return Source(f"file {value}", NO_METADATA, file.read(MAX_BYTES + 1))
    if kind in ("config-drive", "waagent", "vmware", "ovf"):
        return find_named(kind, value, machine)
    if name == "from-proc-cmdline":
        cmdline = files.read(machine.root, "/proc/cmdline", 65536)
        words = cmdline.content.decode("utf-8", "replace").split() if cmdline else []
        pairs = [word.partition("=") for word in words]
        urls = [v for key, _, v in pairs if key.replace("_", "-") == "cloud-config-url" and v]
        if not urls:
            return None
        value = urls[-1]
    from proa.machine.cloudconfig.sources.client import TIMEOUTS  # imports HTTP

    timeouts = replace(TIMEOUTS, deadline=timeout)
    source = find_named(kind, value, machine, timeouts)
    if source is not None and source.unread and source.metadata == NO_METADATA:
        for problem in source.problems:
            _log(problem.message)
        return None
    return source


def select(flags: Mapping[str, str], machine: Machine, timeout: float) -> tuple[str, Source] | None:
    """Read all requested sources in parallel; return the type and content of the first one.

    Return ``None`` after ``timeout`` seconds, or if all have failed.
    """
    requested = [name for name in SOURCES if name in flags]
    answers: queue.Queue[tuple[str, Source] | None] = queue.Queue()
    stop = threading.Event()
    deadline = time.monotonic() + timeout

    def ask(name: str) -> None:
        title, kind = SOURCES[name]
        value = flags[name] if _FLAGS[name] else ""
        pause = FIRST_PAUSE
        if not kind:
            _log(f"-{name}: this cloud is not supported")
        while kind and (remaining := deadline - time.monotonic()) > 0:
            _log(f'Checking availability of "{title}"')
            try:
                source = _read(name, value, machine, remaining)
            except (OSError, files.FileProblem) as error:
                _log(f"{title}: {error}")
                break
            if source is not None:
                answers.put((title, source))
                return
            if stop.wait(pause):
                return
            pause = min(2 * pause, LONGEST_PAUSE)
        answers.put(None)

    for name in requested:
        # Daemon threads end with the program, even if they wait for the network.
        threading.Thread(target=ask, args=(name,), daemon=True).start()
    try:
        for _ in requested:
            if answer := answers.get(timeout=max(deadline - time.monotonic(), 0.001)):
                return answer
    except queue.Empty:
        pass
    finally:
        stop.set()
    return None


# Program.


def main(
    arguments: Sequence[str] | None = None,
    machine: Machine | None = None,
    timeout: float = TIMEOUT,
) -> int:
    """Run the program on this machine, or on ``machine``; return the exit status."""
    try:
        flags = parse(sys.argv[1:] if arguments is None else arguments)
    except _Usage as error:
        if str(error):
            _log(str(error))
        _log(HELP)
        return USAGE if str(error) else OK
    if (oem := flags.get("oem")) is not None:
        if oem not in _OEMS:
            supported = " ".join(f'"{name}"' for name in _OEMS)
            print(f'Invalid option to -oem: "{oem}". Supported options: [{supported}]')
            return USAGE
        flags |= parse(_OEMS[oem].split())
    if "version" in flags:
        print(f"coreos-cloudinit {VERSION}")
        return OK
    if complaint := _usage_error(flags):
        print(complaint)
        return USAGE
    machine = machine or Machine(Path("/"), run_program, socket.sethostname)
    if "validate" not in flags and sudo.is_needed(machine.root):
        _log(f"coreos-cloudinit: {sudo.NEEDS_ROOT}; {sudo.HINT}")
        return FAILED
    selected = select(flags, machine, timeout)
    if selected is None:
        _log("No datasources available in time")
        return FAILED
    kind, source = selected
    _log(f'Fetching meta-data from datasource of type "{kind}"')
    network = source.metadata.network
    netconf = flags.get("convert-netconf", "")
    if netconf and (network is None or network[0] != _FORMATS[netconf]):
        _log(f"Failed to setup network units: the datasource has no network config for {netconf}")
        return FAILED
    if not netconf:
        source = replace(source, metadata=replace(source.metadata, network=None))
    _log(f'Fetching user-data from datasource of type "{kind}"')
    return _run(flags, machine, source)


def _usage_error(flags: Mapping[str, str]) -> str:
    """Return an error message for an invalid or missing flag, or ""."""
    netconf = flags.get("convert-netconf", "")
    if netconf and netconf not in _FORMATS:
        supported = f"Supported options: '{', '.join(_FORMATS)}'"
        return f"Invalid option to -convert-netconf: '{netconf}'. {supported}"
    if not flags.keys() & SOURCES.keys():
        return _NO_SOURCE
    try:
        clean_path(flags.get("workspace", WORKSPACE))
    except ValueError as error:
        return f"Invalid option to -workspace: the path {error}"
    if not re.fullmatch(r"[A-Za-z0-9_.@-]{1,64}", flags.get("ssh-key-name", KEY_NAME)):
        return "Invalid option to -ssh-key-name: a name is letters, digits and _.@-"
    return ""


def _run(flags: Mapping[str, str], machine: Machine, source: Source) -> int:
    data = source.user_data or b""
    failure = False
    if data.startswith(b"\x1f\x8b"):
        try:
            data = gunzip(data, MAX_BYTES)
        except Refused as refused:
            _log(f"Failed decompressing user-data from datasource: {refused}. Continuing...")
            failure = True
            data = b""
    kind = _kind(data)
    if "validate" in flags:
        problems = () if kind == "ignition" else examine("user-data", data).problems
        for problem in problems:
            _log(str(problem))
        return FAILED if problems or failure else OK
    if kind == "ignition":
        print("Detected an Ignition config. Exiting...")
        return OK
    if kind is None:
        _log("Failed to parse user-data: Unrecognized user-data format\nContinuing...")
    workspace = clean_path(flags.get("workspace", WORKSPACE))
    boot = Boot(machine, "manual")
    boot.use_source(replace(source, user_data=data))
    inputs = plan_input(machine, boot.source, boot.history, online=True)
    # This document is an addition: it revokes no access that earlier ones granted.
    plan = plan_for(replace(inputs, remembered=(), document="coreos-cloudinit"))
    changes = (_as_flagged(c, flags, workspace, data.startswith(b"#!")) for c in plan.changes)
    boot.use_plan(replace(plan, changes=tuple(changes)))
    failure = boot.run() != OK or failure
    return FAILED if failure and "ignore-failure" not in flags else OK


def _kind(data: bytes) -> str | None:
    """Return the kind of a document, "" for an empty one, and ``None`` for an unknown one."""
    try:
        return kind_of(data.lstrip()) if data.strip() else ""
    except Refused:
        return None


def _as_flagged(change: Change, flags: Mapping[str, str], workspace: str, script: bool) -> Change:
    if script and isinstance(change, RunScript):  # the whole document is one script
        return StartScript(change.content, workspace)
    if isinstance(change, AuthorizeKeys) and (name := flags.get("ssh-key-name", "")) != KEY_NAME:
        return replace(change, part=name)
    return change


def _log(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
