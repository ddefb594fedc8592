"""Connections to Proa machines, and the tasks that they do with applications."""

from __future__ import annotations

import contextlib
import functools
import ipaddress
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, cast

from proa.progress import Report
from proa.ssh.connection import Remote, Unreachable
from proa.wire import apps
from proa.wire.apps import Outcome, Task
from proa.wire.architecture import BY_MACHINE
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

_USER = "core"
# The user's own options come first, and ssh uses the first value that it finds.
_DEFAULT_OPTIONS = ("-oConnectTimeout=20", "-oServerAliveInterval=15", "-oServerAliveCountMax=8")
_SHORT_TIMEOUT = "-oConnectTimeout=8"
_NOT_PROA = 90
_TOO_OLD = 91
_COLOUR = re.compile(r"\x1b\[[0-9;]*[mK]")


@dataclass(frozen=True, kw_only=True)
class Selector:
    """The machines of an update server that are in a group, and have all of some labels."""

    server: str
    """Its URL."""
    group: str = ""
    labels: tuple[str, ...] = ()
    """Each is ``KEY=VALUE``."""

    def __str__(self) -> str:
        group = [f"group {self.group}"] if self.group else []
        return " and ".join([*group, *(f"label {label}" for label in self.labels)])


@dataclass(frozen=True)
class Address:
    """How ssh reaches a machine."""

    name: str
    """What messages call it."""
    destination: str
    """``HOST`` or ``USER@HOST``."""
    options: tuple[str, ...] = ()
    is_test_machine: bool = False
    server: str = ""
    """The URL of the update server that knows it, or ""."""
    machine_id: str = ""
    """Its ID on that server. The machine that answers must have it."""
    hosts: tuple[str, ...] = ()
    """Its IP addresses according to that server. They are tried before its name."""
    selector: Selector | None = None
    """What has selected it, unless it was named."""

    def is_same_machine(self, other: Address) -> bool:
        has_same_id = bool(self.machine_id) and self.machine_id == other.machine_id
        return has_same_id or self.name == other.name

    def needs_lookup(self) -> bool:
        """Return whether this is a name for which ssh's settings have no address."""
        if self.is_test_machine:
            return False
        name = self.destination.rpartition("@")[2]
        with contextlib.suppress(ValueError):
            ipaddress.ip_address(name)
            return False
        return ssh_settings(self.destination, self.options)["hostname"].lower() == name.lower()


class Lost(UserError):
    """The connection has ended before the machine has reported an outcome."""


class Interrupted(UserError):
    """The owner has pressed Ctrl-C before the machine has reported an outcome."""


class Machine:
    """An open connection. Commands run as root."""

    def __init__(self, address: Address, socket: Path) -> None:
        self.name = address.name
        settings = ssh_settings(address.destination, address.options)
        self.host = settings["hostname"]
        """The name or address that ssh connects to."""
        # Without a user in the destination or in ssh's settings, ssh would use the local name.
        has_user = settings["user"] != ssh_settings("localhost", ("-Fnone",))["user"]
        user = () if has_user or "@" in address.destination else (f"-oUser={_USER}",)
        options = (*address.options, *user)
        self._address = address
        self._remote = Remote(address.destination, (*options, *_DEFAULT_OPTIONS), socket)
        # ssh checks the host key under the name, so a false address leads to no other known host.
        port = settings["port"]
        self._key_name = settings.get("hostkeyalias") or (
            self.host if port == "22" else f"[{self.host}]:{port}"
        )
        self._remotes: dict[str, Remote] = {}
        for host in address.hosts if address.hosts and address.needs_lookup() else ():
            direct = (f"-oHostName={host}", f"-oHostKeyAlias={self._key_name}", _SHORT_TIMEOUT)
            all_options = (*options, *direct, *_DEFAULT_OPTIONS)
            self._remotes[host] = Remote(address.destination, all_options, socket)
        self._remotes[self.host] = self._remote

    def connect(self) -> None:
        """Log in at the first of the machine's addresses that works."""
        failures = []
        for host, remote in self._remotes.items():
            try:
                remote.connect()
            except Unreachable as error:
                reason = error.message.replace("\r", "")
                failures.append(f"{reason} (at {host})" if self._address.hosts else reason)
                continue
            self.host = host
            self._remote = remote
            self._check_identity()
            return
        hint = f"Proa logs in as {_USER}, unless you write USER@HOST; -p and -i go to ssh"
        raise UserError("\n".join(failures), hint=hint, kind=ErrorKind.UNREACHABLE)

    def _check_identity(self) -> None:
        """Notice a host that merely has the machine's address, as in another private network."""
        expected = self._address.machine_id
        if expected and expected not in self._remote.run("cat /etc/machine-id || true").split():
            raise UserError(
                f"the host at {self.host} is not {self.name}: it has another machine ID",
                hint=f"if you have just accepted its key, run `ssh-keygen -R '{self._key_name}'`;"
                " a Host entry in ~/.ssh/config can give the right address",
                kind=ErrorKind.UNREACHABLE,
            )

    def close(self) -> None:
        self._remote.close()

    def command(self, words: Sequence[str], *, terminal: bool = False) -> list[str]:
        """Return the local command that runs a program on the machine."""
        script = (
            f"test -d /usr/lib/proa || exit {_NOT_PROA};"
            f" test -e {apps.TASK_PROGRAM} || exit {_TOO_OLD}; exec sudo -n {shlex.join(words)}"
        )
        return self._remote.command(script, terminal=terminal)

    def output(self, words: Sequence[str]) -> str:
        """Run a program and return its output, or raise :class:`UserError`."""
        command = self.command(words)
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        if done.returncode != 0:
            raise self.error(done.returncode, done.stderr)
        return done.stdout.decode(errors="replace")

    @functools.cached_property
    def architecture(self) -> str:
        return BY_MACHINE[self.output(["uname", "-m"]).split()[-1]].name

    def perform(
        self, task: Task, progress: Report, note: Report, archive: Path | None = None
    ) -> Outcome:
        """Let the machine do a task. Once it has begun and has the files, it goes on by itself."""
        task = replace(task, can_resend=True)
        while True:
            events = apps.Events(progress, note)
            try:
                outcome = self._attempt(task, events, archive)
            except Lost as error:
                error.hint = apps.fate(task, events.stage, "proa")
                raise
            except KeyboardInterrupt:
                message = f"stopped before {self.name} had finished"
                hint = apps.fate(task, events.stage, "proa")
                raise Interrupted(message, hint=hint, kind=ErrorKind.INTERRUPTED) from None
            if events.stage is not apps.Stage.READY:
                return outcome

    def _attempt(self, task: Task, events: apps.Events, archive: Path | None) -> Outcome:
        command = self.command([apps.TASK_PROGRAM])
        with (
            tempfile.TemporaryFile() as errors,
            subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors
            ) as ssh,
        ):
            # The machine may report progress, or refuse, before it has read everything.
            stream = cast(IO[bytes], ssh.stdin)
            sender = threading.Thread(target=_send, args=(stream, task, archive), daemon=True)
            sender.start()
            try:
                outcome = events.follow(cast(IO[bytes], ssh.stdout))
                status = 0 if outcome else ssh.wait()
            finally:
                ssh.kill()
                sender.join()
            if outcome is not None:
                return outcome
            errors.seek(0)
            raise self.error(status, errors.read())

    def error(self, status: int, printed: bytes) -> UserError:
        """Return the error for the exit status of :meth:`command`."""
        if status == _NOT_PROA:
            return UserError(f"{self.name} does not run Proa", hint="`proa install` installs it")
        if status == _TOO_OLD:
            hint = "publish a release that this Proa has built, and let the machine update"
            return UserError(f"the release of {self.name} is too old for applications", hint=hint)
        if status == 255:
            return Lost(f"the connection to {self.name} was lost", kind=ErrorKind.UNREACHABLE)
        lines = [printable(line) for line in printed.decode(errors="replace").strip().splitlines()]
        hint = lines.pop().strip() if len(lines) > 1 and lines[-1].startswith(" ") else ""
        reason = lines[-1].removeprefix("proactl: ") if lines else f"exit status {status}"
        return UserError(f"{self.name}: {reason}", hint=hint or None)


def _send(stream: IO[bytes], task: Task, archive: Path | None) -> None:
    with contextlib.suppress(BrokenPipeError), stream:
        stream.write(apps.dump_task(task))
        if archive is not None:
            with archive.open("rb") as file:
                shutil.copyfileobj(file, stream)


def ssh_settings(destination: str, options: Sequence[str]) -> dict[str, str]:
    """Return the settings that ssh would use. It does not connect."""
    command = ["ssh", "-G", *options, "--", destination]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0 or destination.startswith("-"):
        reason = done.stderr.strip().partition("\n")[0]
        raise UserError(f"ssh rejects {destination!r}: {reason}", kind=ErrorKind.USAGE)
    return {
        key: value for key, _, value in (line.partition(" ") for line in done.stdout.splitlines())
    }


@contextlib.contextmanager
def connected(addresses: Sequence[Address]) -> Iterator[list[Machine]]:
    """Log in to all machines, one after another, because ssh may ask questions."""
    with contextlib.ExitStack() as stack:
        # The path of a socket must be short, and that of macOS's own directory is long.
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="proa-", dir="/tmp"))
        machines = []
        for number, address in enumerate(addresses):
            machine = Machine(address, Path(directory, str(number)))
            stack.callback(machine.close)
            machine.connect()
            machines.append(machine)
        yield machines


def copy_images(source: Machine, target: Machine, references: Sequence[str]) -> None:
    """Copy the images that ``target`` lacks through this computer."""
    listing = ["docker", "image", "ls", "--format", "{{.Repository}}:{{.Tag}}"]
    missing = sorted(set(references) - set(target.output(listing).split())) if references else []
    if not missing:
        return
    shell = ("bash", "-o", "pipefail", "-c")
    save = source.command([*shell, f"docker save {shlex.join(missing)} | zstd -q -T0"])
    load = target.command([*shell, "zstd -q -d | docker load --quiet"])
    with subprocess.Popen(save, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as saving:
        done = subprocess.run(load, stdin=saving.stdout, capture_output=True, check=False)
        saving.kill()
    if done.returncode != 0:
        reason = target.error(done.returncode, done.stderr).message
        raise UserError(f"cannot copy the images from {source.name}: {reason}")


def print_output(machines: Sequence[Machine], words: Sequence[str]) -> int:
    """Run a program on all machines at once, and print its lines. Return the worst exit status."""

    def relay(machine: Machine, stream: IO[bytes]) -> None:
        prefix = f"{machine.name}  " if len(machines) > 1 else ""
        for line in stream:
            text = _COLOUR.sub("", line.decode(errors="replace")).rstrip().expandtabs(4)
            sys.stdout.write(f"{prefix}{printable(text)}\n")
            sys.stdout.flush()

    with contextlib.ExitStack() as stack:
        pool = stack.enter_context(ThreadPoolExecutor(len(machines)))
        running = []
        for machine in machines:
            ssh = subprocess.Popen(
                machine.command(words), stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
            )
            stack.callback(ssh.kill)
            running.append((ssh, pool.submit(relay, machine, cast(IO[bytes], ssh.stdout))))
        for _, lines in running:
            lines.result()
        statuses = [ssh.wait() for ssh, _ in running]
    for machine, status in zip(machines, statuses, strict=True):
        if status in (_NOT_PROA, _TOO_OLD, 255):
            raise machine.error(status, b"")
    return max(statuses)
