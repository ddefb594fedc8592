"""Start ``proactl``. For ``proactl status``, try sudo before anything else is imported.

Otherwise, the most frequent command would load its modules twice, and start sudo twice. If this
fails, the usual path finds and shows the reason.
"""

import atexit
import gc
import os
import sys

_SUDO = ("/usr/bin/sudo", "--non-interactive")


def _succeeds_with_sudo(arguments: list[str]) -> bool:
    """Run a command that changes nothing as root. Show its output only if it succeeds."""
    command = [*_SUDO, "/usr/bin/proactl", *arguments]
    files = {stream: os.memfd_create("output") for stream in (1, 2)}
    actions = [(os.POSIX_SPAWN_DUP2, file, stream) for stream, file in files.items()]
    try:
        pid = os.posix_spawn(command[0], command, os.environ, file_actions=actions)
    except OSError:
        return False
    if os.waitpid(pid, 0)[1] != 0:
        return False
    for stream, file in files.items():
        with open(stream, "wb", closefd=False) as output:
            output.write(os.pread(file, os.fstat(file).st_size, 0))
    return True


def main(arguments: list[str] | None = None) -> int:
    """Run a command, and return the exit status."""
    arguments = sys.argv[1:] if arguments is None else arguments
    try:
        if arguments[:1] == ["status"] and os.geteuid() != 0 and _succeeds_with_sudo(arguments):
            return 0
    except KeyboardInterrupt:
        return 130
    except OSError as error:
        print(f"proactl: {error.strerror}", file=sys.stderr)
        return 1
    from proa.machine.commands import proactl

    # The collector skips frozen objects: now the imported ones, and at the exit all of them.
    gc.freeze()
    atexit.register(gc.freeze)
    return proactl.main(arguments)
