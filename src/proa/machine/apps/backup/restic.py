"""Call restic. Secrets reach it as variables, which only root can read."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from pathlib import Path
from typing import IO, cast

from proa.machine.apps import cancellation
from proa.machine.apps.data import snapshots
from proa.machine.apps.errors import AppError
from proa.machine.apps.store import App
from proa.machine.system import disk
from proa.machine.system.machine import System
from proa.wire.app_backups import GOOGLE_KEY, GOOGLE_KEY_FILE, SSH_KEY, Credentials

PROGRAM = "/usr/bin/restic"
LONGEST_SECONDS = 20 * 3600

CACHE = "/var/cache/proa/restic"
_ANSWER_SECONDS = 40  # restic itself retries for a quarter of an hour
_LOCK_WAIT = "4m"
_STALL_SECONDS = 300
_STALL_BYTES = 64 << 10
"""Restic has stalled if it reads and writes less than this for so long."""
_VANISHED = re.compile("no such file or directory|not a directory|at least one source file")
_IN_PRIVATE = """\
hostname "$0" || exit
echo 1000 > /proc/self/oom_score_adj
while [ "$1" != -- ]; do mount --rbind "$1" "$2" && shift 2 || exit; done
shift && exec "$@"
"""


class Status(IntEnum):
    """Restic's exit statuses, and from 124, the reasons for which Proa ends it."""

    KILLED = -signal.SIGKILL
    INCOMPLETE = 3
    MISSING = 10
    LOCKED = 11
    WRONG_PASSWORD = 12
    TIMED_OUT = 124
    FULL = 201
    UPLOAD_FAILED = 202
    DISK_FULL = 203


_REASONS: Mapping[int, str] = {
    Status.KILLED: "restic was killed, probably for lack of memory",
    Status.INCOMPLETE: "some files cannot be read",
    Status.MISSING: "the repository does not exist",
    Status.LOCKED: "the repository stays locked",
    Status.WRONG_PASSWORD: "the password does not open the repository",
    Status.TIMED_OUT: "the repository does not answer in time",
    Status.FULL: "the repository is full",
    Status.UPLOAD_FAILED: "the repository does not accept data",
    Status.DISK_FULL: "the machine's disk is too full to keep the snapshot until it is sent",
}
# Restic retries these for a quarter of an hour, or hangs after them.
_HOPELESS = {
    Status.MISSING: re.compile("NoSuchBucket|The specified bucket does not exist"),
    Status.FULL: re.compile(
        r"Save\(.*(no space left|quota|\(507\)|507 Insuff|storage.*(full|threshold)|cap.exceeded)",
        re.IGNORECASE,
    ),
    Status.UPLOAD_FAILED: re.compile(r"Save\(<(data|index)/\w+>\) failed"),
}


class ResticError(AppError):
    """Restic has ended with this ``status``. ``printed`` is its standard output."""

    def __init__(self, message: str, status: int, errors: str, printed: str = "") -> None:
        super().__init__(_REASONS.get(status, message), output=errors)
        self.status = status
        self.printed = printed
        self.has_only_vanished_files = status == Status.INCOMPLETE and all(
            map(_VANISHED.search, filter(None, errors.splitlines()))
        )


def machine_id(system: System) -> str:
    """Return what distinguishes this machine in a repository. Hostnames can be the same."""
    return hashlib.sha256(f"backup {system.text('/etc/machine-id')}".encode()).hexdigest()[:12]


def literal(path: object) -> str:
    """Return a pattern that matches only this path."""
    return re.sub(r"[\\*?\[]", r"\\\g<0>", str(path))


def time_option(seconds: float) -> str:
    """Return the option that gives a backup the time of its data."""
    return time.strftime("--time=%Y-%m-%d %H:%M:%S", time.localtime(seconds))


def snapshot_id(printed: str) -> str:
    """Return the ID in the output of ``backup --json``, or ""."""
    messages = (json.loads(line) for line in printed.splitlines() if line.startswith("{"))
    return next((str(entry["snapshot_id"]) for entry in messages if "snapshot_id" in entry), "")


@dataclass(frozen=True)
class Repository:
    """A repository, as one application uses it."""

    app: App
    url: str
    credentials: Credentials = field(repr=False)
    mounts: Sequence[tuple[Path, Path]] = ()
    """Pairs of a copy, and of the path at which only restic sees it."""
    has_cache: bool = True

    def check(self, *, writable: bool = False) -> None:
        """Raise :class:`ResticError` unless the credentials open the repository."""
        options = () if writable else ("--no-lock",)  # taking a lock writes a file
        try:
            self._run(("cat", "config", *options), "the repository cannot be used", _ANSWER_SECONDS)
        except ResticError as error:
            if error.status != Status.LOCKED:
                raise

    def create(self) -> None:
        self._run(("init",), "the repository cannot be created", 3 * _ANSWER_SECONDS)

    def read(self, *arguments: str, failure: str = "the repository cannot be read") -> str:
        """Return the output of a command that changes nothing. It also works on a full disk."""
        return self._run(("--no-lock", *arguments), failure, LONGEST_SECONDS)

    def write(
        self, *arguments: str, failure: str, variables: Mapping[str, str] | None = None
    ) -> str:
        """Return the output of a command that needs a lock. ``failure`` is its error message."""
        try:
            return self._run(arguments, failure, LONGEST_SECONDS, variables)
        except ResticError as error:
            if error.status != Status.LOCKED:
                raise
        self._run(("unlock",), failure, 600)  # only the locks of programs that have died
        with_retry = (f"--retry-lock={_LOCK_WAIT}", *arguments)
        return self._run(with_retry, failure, LONGEST_SECONDS, variables)

    @contextlib.contextmanager
    def stream(self, snapshot: str, path: str) -> Iterator[IO[bytes]]:
        """Yield the content of a file. Raise :class:`ResticError` if it ends too early."""
        with (
            _error_file() as errors,
            subprocess.Popen(
                self._command(("--no-lock", "dump", snapshot, path), errors),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=errors,
                env=self._environment(),
            ) as restic,
        ):
            try:
                yield cast(IO[bytes], restic.stdout)
            except BaseException:
                restic.kill()
                raise
            if status := restic.wait():
                errors.seek(0)
                raise ResticError(f"{path} cannot be read", status, self._hidden(errors.read()))

    def _run(
        self,
        arguments: Sequence[str],
        failure: str,
        seconds: float,
        variables: Mapping[str, str] | None = None,
    ) -> str:
        # With pipes, a child of restic could keep this call waiting.
        with tempfile.TemporaryFile() as output, _error_file() as errors:
            with subprocess.Popen(
                self._command(arguments, errors),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=errors,
                env={**self._environment(), **(variables or {})},
                process_group=0,
            ) as restic:
                try:
                    status = self._supervise(
                        restic, errors, seconds, may_create="init" in arguments
                    )
                finally:
                    _end(restic)
            output.seek(0)
            errors.seek(0)
            printed = output.read().decode(errors="replace")
            if status != 0:
                raise ResticError(failure, status, self._hidden(errors.read()), printed)
        return printed

    def _supervise(
        self,
        restic: subprocess.Popen[bytes],
        errors: IO[bytes],
        seconds: float,
        *,
        may_create: bool,
    ) -> int:
        """Return restic's exit status, or the reason for which it must be ended."""
        began = time.monotonic()
        progress = (began, 0)
        while True:
            with contextlib.suppress(subprocess.TimeoutExpired):
                restic.wait(0.5)
            if restic.returncode in (0, *_REASONS):
                return restic.returncode
            end = os.fstat(errors.fileno()).st_size
            said = os.pread(errors.fileno(), 1 << 16, max(0, end - (1 << 16))).decode(
                errors="replace"
            )
            for status, pattern in _HOPELESS.items():
                if pattern.search(said) and not (may_create and status == Status.MISSING):
                    return status
            if restic.returncode is not None:
                return restic.returncode
            cancellation.check(self.app.system)
            now = time.monotonic()
            if (moved := _bytes_moved(self.app.system, restic.pid)) > progress[1] + _STALL_BYTES:
                progress = (now, moved)
            if now - began > seconds or now - progress[0] > _STALL_SECONDS:
                return Status.TIMED_OUT
            if any(snapshots.is_disk_critical(copy) for copy, _ in self.mounts[1:]):
                return Status.DISK_FULL

    def _command(self, arguments: Sequence[str], errors: IO[bytes]) -> list[str]:
        system = self.app.system
        if not system.path(PROGRAM).exists():
            raise AppError("this release has no restic", hint="add restic to the recipe's packages")
        # Restic takes a lock for stale if it has this hostname, and its process is not here.
        private = ("unshare", "--uts", "--mount", "sh", "-c", _IN_PRIVATE)
        mounts = (str(path) for pair in self.mounts for path in pair)
        cache = (f"--cache-dir={system.path(CACHE)}", "--cleanup-cache")
        options = ("--quiet", *(cache if self.has_cache else ("--no-cache",)))
        restic = (PROGRAM, *options, *self._ssh_options(errors), *arguments)
        return [*private, f"proa-{machine_id(system)}", *mounts, "--", *restic]

    def _key_file(self, name: str, key: str) -> Path:
        file = self.app.directory / name
        if disk.read(file) != key.encode():
            self.app.write(name, key)
        return file

    def _ssh_options(self, errors: IO[bytes]) -> tuple[str, ...]:
        key = self.credentials.get(SSH_KEY)
        if key is None:
            return ()
        file = self._key_file("backup-ssh-key", key)
        options = (
            f"-i {file} -oBatchMode=yes -oConnectTimeout=20 -oServerAliveInterval=30",
            "-oStrictHostKeyChecking=accept-new",
            # Restic may end before it has passed on the last line of ssh, which has the cause.
            f"-E /proc/{os.getpid()}/fd/{errors.fileno()}",
        )
        return (f"--option=sftp.args={' '.join(options)}",)

    def _environment(self) -> dict[str, str]:
        variables = {name: value for name, value in self.credentials.items() if name != SSH_KEY}
        if key := variables.pop(GOOGLE_KEY, None):
            variables[GOOGLE_KEY_FILE] = str(self._key_file("backup-google-key.json", key))
        return {**os.environ, **variables, "RESTIC_REPOSITORY": self.url}

    def _hidden(self, errors: bytes) -> str:
        """Return restic's messages without secrets and without repetitions."""
        text = errors.decode(errors="replace")
        for name, value in self.credentials.items():
            if value and re.search("PASSWORD|SECRET|KEY$|TOKEN|SAS", name):
                text = text.replace(value, "***")
        # Restic only means that it goes on with the next file, and still fails in the end.
        text = re.sub(r"(?m)^ignoring error for ", "cannot restore ", text)
        text = re.sub(r"(?m)^Fatal: There were \d+ errors\s*", "", text)
        lines = (
            re.sub(r", retrying after \S+:", ":", line)
            for line in text.splitlines()
            if "signal interrupt received" not in line
        )
        return "\n".join(dict.fromkeys(map(_plain, lines)))


@contextlib.contextmanager
def _error_file() -> Iterator[IO[bytes]]:
    """Yield a temporary file to which restic and its ssh both append."""
    with tempfile.TemporaryFile() as file:
        fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        yield file


def _bytes_moved(system: System, pid: int) -> int:
    counters = dict(line.split(": ") for line in system.text(f"/proc/{pid}/io").splitlines())
    return int(counters.get("rchar", 0)) + int(counters.get("wchar", 0))


def _end(restic: subprocess.Popen[bytes]) -> None:
    """End restic and its children. It first gets a moment to remove its lock."""
    if restic.poll() is None:
        restic.send_signal(signal.SIGINT)
        with contextlib.suppress(subprocess.TimeoutExpired):
            restic.wait(3)
    with contextlib.suppress(ProcessLookupError):
        os.killpg(restic.pid, signal.SIGKILL)


def _plain(line: str) -> str:
    """Return the text of a message that ``--json`` has wrapped."""
    try:
        message = json.loads(line)
        return str(message.get("message") or message["error"]["message"])
    except (ValueError, KeyError, TypeError, AttributeError):
        return line
