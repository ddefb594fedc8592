"""Call a function in a child process that has root's rights.

A build must be root, if only of a user namespace, and its memory should be free when it ends.
The child sends its progress, and then its result or its exception, as pickles through a pipe.
"""

from __future__ import annotations

import contextlib
import os
import pickle
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from types import FrameType
from typing import IO, Any, cast

from proa import paths
from proa.factory import privileges
from proa.progress import Report
from proa.wire.errors import UserError

_CLEANUP_SECONDS = 30


class Crash(UserError):
    """Proa has raised an unexpected exception, or its process was killed."""

    @classmethod
    def of(cls, error: BaseException) -> Crash:
        """Return the crash that an unexpected exception amounts to."""
        summary = traceback.format_exception_only(error)[-1].strip()
        hint = "Please report this bug, with the traceback in the output."
        return cls(f"Proa has crashed: {summary}", hint=hint)


@dataclass(frozen=True)
class _Reported:
    detail: str


@dataclass(frozen=True)
class _Returned:
    value: object


@dataclass(frozen=True)
class _Raised:
    """A :class:`UserError`. Pickle cannot restore subclasses that have their own constructor."""

    error_class: type[UserError]
    attributes: dict[str, Any]

    def restore(self) -> UserError:
        error = self.error_class.__new__(self.error_class, self.attributes["message"])
        vars(error).update(self.attributes)
        return error


def call_as_root[Options, Result](
    function: Callable[[Options, Report], Result],
    options: Options,
    report: Report,
    variables: Mapping[str, str] = {},
) -> Result:
    """Return ``function(options, report)`` from a child process, which also gets ``variables``.

    Its :class:`UserError` or :class:`OSError` is raised here. Any other end raises :class:`Crash`.
    """
    privileges.check()
    reading, writing = os.pipe()
    with open(reading, "rb") as messages, _child(writing, variables) as child:  # noqa: PTH123
        _send(child, function, options)
        ending = _receive(messages, report)
        status = child.wait()
    match ending:
        case _Returned(value):
            return cast(Result, value)
        case _Raised():
            raise ending.restore()
        case OSError():
            raise ending
    if status < 0:
        hint = "Check whether this host has run out of memory."
        raise Crash(f"a process of Proa was killed by signal {-status}", hint=hint)
    raise Crash(f"a process of Proa has ended with exit status {status} and no result")


@contextlib.contextmanager
def in_background[Options](
    function: Callable[[Options, Report], None], options: Options
) -> Iterator[None]:
    """Run a function in a child process, at most as long as the body. Its result is ignored."""
    with _child(os.open(os.devnull, os.O_WRONLY), {}) as child:
        _send(child, function, options)
        yield
        _stop(child)


def _send(child: subprocess.Popen[bytes], function: object, options: object) -> None:
    with contextlib.suppress(BrokenPipeError), cast(IO[bytes], child.stdin) as request:
        pickle.dump((function, options), request)


def _receive(messages: IO[bytes], report: Report) -> object:
    """Pass the child's progress to ``report``. Return its last message, or None if it has died."""
    while True:
        try:
            message = pickle.load(messages)  # noqa: S301
        except (EOFError, pickle.UnpicklingError):
            return None
        if not isinstance(message, _Reported):
            return message
        report(message.detail)


@contextlib.contextmanager
def _child(pipe: int, variables: Mapping[str, str]) -> Iterator[subprocess.Popen[bytes]]:
    """Start the child. If this process is interrupted or killed, the child may clean up first."""
    # Not fork(): the threads of this process may hold locks.
    python = [sys.executable, "-P", "-c", f"import {__name__} as worker; worker.serve({pipe})"]
    command = ["setpriv", "--pdeathsig", "TERM", "--", *python]
    if namespace := privileges.unshare_options():
        command = ["unshare", *namespace, "--", *command]
    try:
        child = subprocess.Popen(
            command,
            env={**os.environ, **variables, "PYTHONPATH": str(paths.PACKAGE.parent)},
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            pass_fds=[pipe],
        )
    finally:
        os.close(pipe)
    try:
        yield child
    except BaseException:
        _stop(child)
        raise


def _stop(child: subprocess.Popen[bytes]) -> None:
    child.terminate()
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.wait(_CLEANUP_SECONDS)
    child.kill()
    child.wait()


def serve(pipe: int) -> None:
    """Be the child: call the function that the parent sends, and answer through ``pipe``."""
    signal.signal(signal.SIGTERM, _interrupt)
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _interrupt)
    sending = threading.Lock()
    with (
        contextlib.suppress(KeyboardInterrupt, BrokenPipeError),
        open(pipe, "wb") as messages,
    ):

        def send(message: object) -> None:
            with sending:
                messages.write(pickle.dumps(message))
                messages.flush()

        send(_call(lambda detail: send(_Reported(detail))))


def _call(report: Report) -> _Returned | _Raised | OSError:
    try:
        function, options = pickle.load(sys.stdin.buffer)  # noqa: S301
        return _Returned(function(options, report))
    except UserError as error:
        return _Raised(type(error), vars(error))
    except OSError as error:
        return error
    except Exception as error:
        traceback.print_exc()
        return _Raised(Crash, vars(Crash.of(error)))


def _interrupt(_signal: int, _frame: FrameType | None) -> None:
    # Ctrl-C reaches both processes, and the parent's SIGTERM must not interrupt the cleanup.
    signal.signal(signal.SIGTERM, lambda *_: None)
    raise KeyboardInterrupt
