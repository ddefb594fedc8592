"""Give a machine whose release lacks today's tasks this computer's program for them.

It runs with the machine's Python from /run, so nothing of it outlasts a reboot. A fleet can then be
managed before it has updated, and each task has only one implementation.
"""

from __future__ import annotations

import functools
import hashlib
import io
import subprocess
import zipfile
from collections.abc import Callable, Sequence

from proa import paths
from proa.factory import code
from proa.wire.errors import UserError

_MAIN = "from proa.machine.tasks.main import main\n\nraise SystemExit(main())\n"
_SAVE = """
umask 077
new=$(mktemp -p /run)
trap 'rm -f "$new"' EXIT
cat > "$new" && echo "$1  $new" | sha256sum --check --quiet && mv "$new" "$2"
"""


def send_task_program(
    command: Callable[[Sequence[str]], list[str]], error: Callable[[int, bytes], UserError]
) -> Sequence[str]:
    """Send the program with a machine's ``command``, and return the words that start it."""
    digest = hashlib.sha256(task_program()).hexdigest()
    path = f"/run/proa-task-{digest[:16]}.zip"
    save = command(["sh", "-c", _SAVE, "-", digest, path])
    result = subprocess.run(save, input=task_program(), capture_output=True, check=False)
    if result.returncode != 0:
        raise error(result.returncode, result.stderr)
    return ("/usr/bin/python3", "-IS", path)


@functools.cache
def task_program() -> bytes:
    """Return a zip archive that Python can run."""
    archive = io.BytesIO()
    with zipfile.ZipFile(archive, "w") as files:
        for file in sorted(code.of_tasks()):
            entry = zipfile.ZipInfo(f"proa/{file.relative_to(paths.PACKAGE).as_posix()}")
            files.writestr(entry, file.read_bytes(), zipfile.ZIP_DEFLATED)
        files.writestr(zipfile.ZipInfo("__main__.py"), _MAIN)
    return archive.getvalue()
