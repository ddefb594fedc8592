"""Connect a terminal to a machine's serial console."""

from __future__ import annotations

import contextlib
import os
import select
import termios
import tty
from collections.abc import Iterator
from pathlib import Path

from proa.testbed.machines.qmp import unix_socket

# Ctrl-], as in telnet and machinectl.
_EXIT = b"\x1d"


def attach(path: Path, keyboard: int, screen: int) -> None:
    """Connect the console socket ``path`` to the file descriptors ``keyboard`` and ``screen``.

    Returns when the user presses Ctrl-], the input ends, or the machine stops.
    """
    with unix_socket(path) as console, _raw(keyboard):
        while True:
            ready, _, _ = select.select([keyboard, console.fileno()], [], [])
            if keyboard in ready:
                typed = os.read(keyboard, 4096)
                before, leave, _ = typed.partition(_EXIT)
                console.sendall(before)
                if leave or not typed:
                    return
            if console.fileno() in ready:
                output = console.recv(65536)
                if not output:
                    return
                os.write(screen, output)


@contextlib.contextmanager
def _raw(keyboard: int) -> Iterator[None]:
    """Put the terminal into raw mode, and restore it afterwards."""
    if not os.isatty(keyboard):
        yield
        return
    before = termios.tcgetattr(keyboard)
    try:
        tty.setraw(keyboard)
        yield
    finally:
        termios.tcsetattr(keyboard, termios.TCSADRAIN, before)
