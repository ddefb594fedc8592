"""Run commands on a machine, with the host's ssh.

All commands of a :class:`Shell` share one connection, because under emulation a new connection
takes seconds. It is opened when it is first needed, and reopened after the machine has rebooted.
"""

from __future__ import annotations

import contextlib
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

USER = "core"
_MASTER = "ssh.sock"

# Seconds. If the first packet arrives before the machine has its address, it is lost, and QEMU
# repeats it only after 6 s. A new attempt succeeds sooner.
_FIRST_TIMEOUT = 2


class ShellError(Exception):
    """A command failed, or the machine could not be reached: then ``status`` is 255 or None."""

    def __init__(self, command: str, status: int | None, output: str) -> None:
        how = "timed out" if status is None else f"exit status {status}"
        super().__init__(f"{command!r} on the machine: {how}\n{output.strip()}".strip())
        self.command = command
        self.status = status
        self.output = output

    @property
    def is_connection(self) -> bool:
        """Whether the connection failed, and not the command."""
        return self.status in (255, None)


def make_key(path: Path) -> str:
    """Return the public key of the ed25519 key pair at ``path``, which is created if missing."""
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        subprocess.run(
            ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-C", "proa-lab", "-f", str(path)],
            check=True,
            stdin=subprocess.DEVNULL,
            capture_output=True,
        )
    return path.with_name(path.name + ".pub").read_text().strip()


def options(directory: Path, key: Path) -> list[str]:
    """Return the ssh options for a machine. They ignore the user's own ssh configuration."""
    return [
        *("-F", "none", "-i", str(key), "-o", "IdentitiesOnly=yes"),
        # Machines create their host keys at first boot: accept a new key, reject a changed one.
        *("-o", "StrictHostKeyChecking=accept-new"),
        *("-o", f"UserKnownHostsFile={directory / 'known_hosts'}"),
        *("-o", "ConnectTimeout=20", "-o", "LogLevel=ERROR"),
        *("-o", "ServerAliveInterval=10", "-o", "ServerAliveCountMax=6"),
    ]


class Shell:
    """Runs commands as ``user`` on the machine whose SSH port is forwarded to ``port``.

    ``prefix`` is a command that runs ssh, such as in another network namespace.
    """

    def __init__(
        self,
        directory: Path,
        key: Path,
        port: int,
        network_is_up: Callable[[], bool],
        prefix: Sequence[str] = (),
        user: str = USER,
    ) -> None:
        self._prefix = prefix
        self._user = user
        self._directory = directory
        self.key = key
        self._options = options(directory, key)
        self._port = port
        self._network_is_up = network_is_up
        self.connect_timeout = _FIRST_TIMEOUT
        self._master: subprocess.Popen[bytes] | None = None

    def run(
        self,
        command: str,
        *,
        timeout: float = 120.0,
        stdin: bytes | Path | None = None,
        check: bool = True,
    ) -> str:
        """Run a shell command and return its output (stdout and stderr), without outer white space.

        Raises :class:`ShellError` if the machine cannot be reached within ``timeout`` seconds or,
        with ``check``, if the command fails.
        """
        end = time.monotonic() + timeout
        self._open(command, end)
        # Keep ssh's own messages, such as "Broken pipe" after a reboot, out of the output.
        with (
            tempfile.NamedTemporaryFile(prefix="proa-ssh-") as log,
            stdin.open("rb") if isinstance(stdin, Path) else contextlib.nullcontext() as file,
        ):
            try:
                result = subprocess.run(
                    [*self._ssh("-E", log.name), "--", command],
                    cwd=self._directory,
                    stdin=file,
                    input=None if isinstance(stdin, Path) else stdin or b"",
                    stdout=subprocess.PIPE,
                    stderr=subprocess.STDOUT,
                    timeout=max(1.0, end - time.monotonic()),
                    check=False,
                )
            except subprocess.TimeoutExpired as error:
                self.close()
                output = (error.stdout or b"").decode(errors="replace")
                raise ShellError(command, None, output) from None
            if result.returncode == 255:
                self.close()
                result.stdout += log.read()
        output = result.stdout.decode(errors="replace").strip()
        if result.returncode and (check or result.returncode == 255):
            raise ShellError(command, result.returncode, output)
        return output

    def close(self) -> None:
        """Close the shared connection."""
        if self._master is not None:
            self._master.kill()
            self._master.wait()
            self._master = None
        (self._directory / _MASTER).unlink(missing_ok=True)

    def _ssh(self, *extra: str) -> list[str]:
        return [
            # ssh uses the first value of an option that is given twice.
            *(*self._prefix, "ssh", *extra, *self._options, "-o", "BatchMode=yes", "-S", _MASTER),
            *("-p", str(self._port), f"{self._user}@127.0.0.1"),
        ]

    def _open(self, command: str, end: float) -> None:
        if self._master is not None and self._master.poll() is None:
            return
        self.close()
        if not self._network_is_up():
            self.connect_timeout = _FIRST_TIMEOUT
            raise ShellError(command, 255, "its network is not up")
        started = time.monotonic()
        self._master = subprocess.Popen(
            self._ssh("-o", f"ConnectTimeout={self.connect_timeout}", "-M", "-N"),
            cwd=self._directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        # ssh creates the socket after it has logged in.
        while not (self._directory / _MASTER).exists():
            if time.monotonic() > end or self._master.poll() is not None:
                status = self._master.poll()
                self.close()
                if time.monotonic() - started > self.connect_timeout:
                    # On a busy host, sshd may take longer to respond.
                    self.connect_timeout *= 2
                raise ShellError(command, None if status is None else 255, "cannot log in with ssh")
            time.sleep(0.05)
        self.connect_timeout = _FIRST_TIMEOUT

    def __enter__(self) -> Shell:
        return self

    def __exit__(self, *_error: object) -> None:
        with contextlib.suppress(OSError):
            self.close()
