"""Ask for a secret on the screen and on all serial consoles, before systemd runs."""

from __future__ import annotations

import contextlib
import os
import select
import termios
from collections.abc import Iterator, Sequence

from proa.machine.system.machine import System

_LOCAL_MODES = 3  # index in the result of tcgetattr


@contextlib.contextmanager
def opened(system: System) -> Iterator[list[int]]:
    """Yield the file descriptors of the consoles. They do not show what is typed."""
    system.run(["modprobe", "--all", "usbhid", "hid_generic", "hyperv_keyboard"], 60)
    consoles = []
    with contextlib.ExitStack() as stack:
        for name in system.text("/sys/class/tty/console/active").split():
            with contextlib.suppress(OSError, termios.error):  # a serial port that does not exist
                flags = os.O_RDWR | os.O_NOCTTY | os.O_NONBLOCK
                console = os.open(system.path(f"/dev/{name}"), flags)
                stack.callback(os.close, console)
                usual, silent = termios.tcgetattr(console), termios.tcgetattr(console)
                silent[_LOCAL_MODES] &= ~termios.ECHO
                termios.tcsetattr(console, termios.TCSAFLUSH, silent)
                stack.callback(termios.tcsetattr, console, termios.TCSAFLUSH, usual)
                consoles.append(console)
        yield consoles


def ask(consoles: Sequence[int], question: str, seconds: float) -> str | None:
    """Return the first line that is typed on any console, or None after ``seconds``."""
    _show(consoles, f"\n{question}")
    ready, _, _ = select.select(consoles, [], [], seconds)
    _show(consoles, "\n")
    return os.read(ready[0], 4096).decode(errors="replace").rstrip("\r\n") if ready else None


def _show(consoles: Sequence[int], text: str) -> None:
    for console in consoles:
        with contextlib.suppress(OSError):
            os.write(console, text.encode())
