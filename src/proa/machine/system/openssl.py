"""Run openssl. The image has no Python library for keys and signatures."""

from __future__ import annotations

from proa.machine.system import programs
from proa.machine.system.errors import Code, MachineError


def openssl(*arguments: str, stdin: bytes = b"") -> bytes:
    """Run openssl and return its output, or raise :class:`MachineError`."""
    code, output = programs.run(["openssl", *arguments], stdin, output="stdout", timeout=60)
    if code != 0:
        raise MachineError(Code.UNEXPECTED, f"openssl {arguments[0]} failed ({code})")
    return output
