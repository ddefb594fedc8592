"""What cloud-config uses to change a machine: files, programs, units, the network."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from proa.machine.cloudconfig.document import MAX_BYTES, printable
from proa.machine.cloudconfig.document.values import is_url, shown_url
from proa.machine.system import CommandFailed, FetchError, files
from proa.machine.system.assignments import assignments
from proa.machine.system.files import FileProblem
from proa.wire.record import dataclass

if TYPE_CHECKING:
    from proa.machine.system import http, programs
    from proa.machine.system.progress import Report


Status = Literal["done", "unchanged", "kept", "failed", "skipped"]

COMMAND_TIMEOUT = 60.0
"""Seconds for most programs, which take far less even under emulation."""
_TIMEOUTS = {
    # These take longer on larger disks: ext2 and ext3 write every inode table.
    **dict.fromkeys(("mkfs.ext2", "mkfs.ext3", "mkfs.ext4", "mkfs.vfat", "mkswap"), 600.0),
    # The first discards all blocks. The second runs mdadm and cryptsetup.
    **dict.fromkeys(("mkfs.xfs", "systemd-run"), 600.0),
    # Finding the primes of an RSA key can take long.
    "ssh-keygen": 600.0,
    # These ask the hypervisor, which answers in milliseconds.
    **dict.fromkeys(("vmware-rpctool", "vmtoolsd", "xenstore-read"), 10.0),
}
"""Seconds for other programs."""

MAX_FILE = 64 * 1024 * 1024

MAX_ANSWER = 4 * 1024 * 1024
"""Largest answer in bytes that is held in memory."""

IDLE_TIMEOUT = 10.0
"""Seconds without a byte, and seconds to answer a form."""

FETCH_DEADLINE = 60.0
"""Seconds for all tries together."""

DOWNLOAD_DEADLINE = 600.0
"""The same for a file that is written to the disk as it arrives."""

PAUSES = (1.0, 2.0, 4.0)
"""Seconds before each further try. cloud-init makes as many."""


def fetch_url(url: str, headers: Mapping[str, str]) -> bytes:
    """GET a URL and return the answer, or raise FetchError."""
    return _get(url, headers, FETCH_DEADLINE, lambda response: response.read(MAX_ANSWER))


def download_url(
    url: str, headers: Mapping[str, str], store: Callable[[Iterable[bytes]], None]
) -> None:
    """GET a URL and pass the answer to ``store`` in pieces, from the start again for each try.

    Raises FetchError, and what ``store`` raises.
    """
    _get(url, headers, DOWNLOAD_DEADLINE, lambda response: store(response.chunks()))


def _get[T](
    url: str, headers: Mapping[str, str], seconds: float, take: Callable[[http.Response], T]
) -> T:
    from proa.machine.system import http  # slow to import, and few boots fetch anything

    if not is_url(url):
        raise FetchError("not an http or https URL", temporary=False)
    end = time.monotonic() + seconds
    for pause in (*PAUSES, None):
        remaining = end - time.monotonic()
        try:
            with http.request(
                "GET", url, headers, idle=IDLE_TIMEOUT, seconds=remaining, redirects="secure"
            ) as response:
                return take(response)
        except FetchError as error:
            if not error.temporary or pause is None or time.monotonic() + pause >= end:
                host = shown_url(url).partition("//")[2]  # the path may be a secret
                raise FetchError(error.reason, place=host, temporary=error.temporary) from None
        time.sleep(pause)
    raise AssertionError  # the last try returns or raises


def post_form(url: str, data: bytes) -> None:
    """POST a form, or raise CommandFailed with a reason that never names the URL."""
    from proa.machine.system import http

    headers = {"Content-Type": "application/x-www-form-urlencoded"}
    try:
        http.request("POST", url, headers, data, idle=IDLE_TIMEOUT, seconds=IDLE_TIMEOUT).close()
    except FetchError as error:
        if error.status not in (302, 303):  # received, and there is a page to show
            raise CommandFailed(error.reason) from None


def print_on_console(text: str) -> None:
    """Print text on the console, but not in the journal. Raises ``OSError``."""
    descriptor = os.open("/dev/console", os.O_WRONLY | os.O_NOCTTY | os.O_CLOEXEC)
    with os.fdopen(descriptor, "wb") as console:
        console.write(text.replace("\n", "\r\n").encode())


def run_program(command: Sequence[str], stdin: bytes = b"") -> None:
    """Run a program with this standard input, or raise CommandFailed with its last line."""
    code, output = _run(command, stdin, "all")
    if code:
        lines = output.strip().splitlines() or ["no message"]
        raise CommandFailed(f"{command[0]}: {printable(lines[-1], 200)} ({code})")


def ask_program(command: Sequence[str], stdin: bytes = b"") -> tuple[int, str]:
    """Run a program and return its exit status and standard output.

    Raises CommandFailed only if it cannot be run or takes too long.
    """
    return _run(command, stdin, "stdout")


def _run(command: Sequence[str], stdin: bytes, output: programs.Output) -> tuple[int, str]:
    from proa.machine.system import programs  # many boots run none

    timeout = _TIMEOUTS.get(command[0], COMMAND_TIMEOUT)
    code, printed = programs.run(command, stdin, output=output, timeout=timeout)
    return code, printed.decode(errors="replace")


def start_unit(unit: str, timeout: float | None = None) -> int:
    """Run a oneshot unit, for at most ``timeout`` seconds, and return its exit status.

    Raises CommandFailed if it cannot be started or takes too long.
    """
    from proa.machine.system import programs

    # Scripts run in units of their own, because our own service has too few rights for them.
    try:
        code, _ = programs.run(("systemctl", "start", "--", unit), timeout=timeout)
    except programs.TimedOut:
        run_program(("systemctl", "kill", "--kill-whom=all", "--", unit))
        run_program(("systemctl", "stop", "--", unit))
        raise CommandFailed(f"stopped after {timeout:.0f} s") from None
    if not code:
        return 0
    properties = "--property=ExecMainCode,ExecMainStatus"
    _, output = ask_program(("systemctl", "show", properties, "--", unit))
    # A failed unit would fail the trial of a release, which is not to blame for the owner's script.
    run_program(("systemctl", "reset-failed", "--", unit))
    code = exit_status(output)
    if not code:
        raise CommandFailed(f"cannot start {unit}")
    return code


def exit_status(output: str) -> int:
    """Return the exit status from the output of ``systemctl show``: 128 + N after signal N."""
    properties = dict(
        re.findall(r"^(ExecMainCode|ExecMainStatus)=(\d{1,6})$", output, re.MULTILINE)
    )
    status = int(properties.get("ExecMainStatus", "0"))
    return status if properties.get("ExecMainCode") == "1" or not status else 128 + status


@dataclass(frozen=True)
class Machine:
    """Access to a machine. Tests replace ``root`` and the functions."""

    root: Path
    run: Callable[[Sequence[str], bytes], None]
    """See :func:`run_program`."""
    set_hostname: Callable[[str], None]
    fetch: Callable[[str, Mapping[str, str]], bytes] = fetch_url
    tell: Report = print_on_console
    ask: Callable[[Sequence[str], bytes], tuple[int, str]] = ask_program
    start: Callable[[str, float | None], int] = start_unit
    post: Callable[[str, bytes], None] = post_form
    say: Report = print
    sleep: Callable[[float], None] = time.sleep
    download: Callable[[str, Mapping[str, str], Callable[[Iterable[bytes]], None]], None] = (
        download_url
    )


# Users and groups are read from the files themselves: cloud-config cannot change what NSS adds.


@dataclass(frozen=True)
class Account:
    uid: int
    gid: int
    home: str


def database(machine: Machine, path: str) -> dict[str, list[str]]:
    """Return the entries of /etc/passwd, /etc/group or /etc/shadow by name."""
    file = files.read(machine.root, path, MAX_FILE)
    lines = file.content.decode("utf-8", "replace").split("\n") if file else []
    entries = [line.split(":") for line in lines if ":" in line]
    return {entry[0]: entry for entry in entries}


def find_account(machine: Machine, name: str) -> Account | None:
    entry = database(machine, "/etc/passwd").get(name)
    if entry is None or len(entry) < 7 or not (entry[2].isdigit() and entry[3].isdigit()):
        return None
    return Account(int(entry[2]), int(entry[3]), entry[5])


def root_ids() -> tuple[int, int]:
    """Return root's IDs, or our own in a test without root rights."""
    return (0, 0) if os.geteuid() == 0 else (os.geteuid(), os.getegid())


def owner_ids(machine: Machine, owner: str) -> tuple[int, int]:
    if owner == "root:root":
        return root_ids()
    user, _, group = owner.partition(":")
    if user.isdigit():
        uid = int(user)
        gid = 0
    else:
        account = find_account(machine, user)
        if account is None:
            raise FileProblem(f"there is no user {user}")
        uid = account.uid
        gid = account.gid
    if group:
        entry = database(machine, "/etc/group").get(group, ["", "", group])
        if len(entry) < 3 or not entry[2].isdigit():
            raise FileProblem(f"there is no group {group}")
        gid = int(entry[2])
    return uid, gid


def environment(machine: Machine) -> dict[str, str]:
    """Return the ``COREOS_…`` variables of our own environment and of /etc/environment."""
    written = _assignments(machine, "/etc/environment")
    return {k: v for k, v in {**written, **os.environ}.items() if k.startswith("COREOS_")}


def os_release(machine: Machine) -> dict[str, str]:
    return _assignments(machine, "/usr/lib/os-release")


def _assignments(machine: Machine, path: str) -> dict[str, str]:
    file = files.read(machine.root, path, MAX_BYTES)
    return assignments(file.content.decode("utf-8", "replace")) if file else {}
