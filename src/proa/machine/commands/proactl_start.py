"""Start ``proactl``. For ``proactl status``, continue with sudo before anything else is imported.

Otherwise, the most frequent command would load its modules twice.
"""

import gc
import os
import sys

_SUDO = ("/usr/bin/sudo", "--non-interactive")
_SILENT = [(os.POSIX_SPAWN_OPEN, stream, os.devnull, os.O_WRONLY, 0) for stream in (1, 2)]


def _is_allowed(command: tuple[str, ...]) -> bool:
    try:
        pid = os.posix_spawn(_SUDO[0], [*_SUDO, "--list", *command], {}, file_actions=_SILENT)
    except OSError:
        return False
    return os.waitpid(pid, 0)[1] == 0


def main(arguments: list[str] | None = None) -> int:
    """Run a command, and return the exit status."""
    arguments = sys.argv[1:] if arguments is None else arguments
    command = ("/usr/bin/proactl", *arguments)
    if arguments[:1] == ["status"] and os.geteuid() != 0 and _is_allowed(command):
        os.execv(_SUDO[0], [*_SUDO, *command])  # noqa: S606 (no shell is wanted)
    from proa.machine.commands import proactl

    gc.freeze()  # the collector then skips the imported objects, as in the other programs
    return proactl.main(arguments)
