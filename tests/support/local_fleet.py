"""Machines that are directories, behind an ssh that runs the real task program on them.

Programs that the tasks start, such as systemctl, only write their arguments to a log.
"""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from proa import paths
from proa.wire import tasks

_SSH = """\
#!/bin/bash
for word; do case $word in *@*) host=${{word#*@}}; target=$word; break;; esac; done
root={home}/$host
# A login leaves the host in the file that would be its socket.
socket=$(printf '%s\\n' "$@" | grep -A1 -x -e -S | tail -1)
[ ! -f "$socket" ] || root={home}/$(cat "$socket")
case " $* " in
*" -G "*) echo "hostname $host"; echo "user ${{target%@*}}"; echo port 22 ;;
*" -M "*) [ ! -e "$root/$target" ] || {{ cat "$root/$target" >&2; exit 255; }}
    echo "$host" > "$socket" ;;
*" -O "*) ;;
*)  script=${{@: -1}}
    script=${{script//"test -d /usr/lib/proa"/true}}
    script=${{script//"test -e {program}"/true}}
    script=${{script//"sudo -n {program}"/{home}/bin/task}}
    PROA_ROOT=$root exec sh -c "$script" ;;
esac
"""
_TASK = """\
#!{python}
import sys

sys.path.insert(0, "{source}")
from proa.machine.system import machine, programs

run = programs.run


def record(command, *stdin, **options):
    if command[0] in ("tar", "curl", "openssl"):
        return run(command, *stdin, **options)
    with machine.system_from_environment().path("/commands").open("a") as log:
        print(*command, file=log)
    return 0, b""


programs.run = record
from proa.machine.tasks.main import main

sys.exit(main())
"""
# As own-config does with a good document.
_SYSTEMD_RUN = """\
#!/bin/sh
cat > "$PROA_ROOT/var/lib/proa/seed/user-data"
[ ! -e "$PROA_ROOT/meanwhile" ] || sh "$PROA_ROOT/meanwhile"
echo '{"good": true, "reason": ""}'
"""


@dataclass(frozen=True)
class Hosts:
    """The machines, by the address that ssh gets."""

    home: Path

    def add(self, host, fleet_id="", cloud_config=""):
        """Create a machine as its installation leaves it, and return its root directory."""
        files = {
            "usr/lib/os-release": "IMAGE_VERSION=1.0.0",
            "etc/machine-id": host.encode().hex(),
            "var/lib/proa/seed/meta-data": f'{{"instance-id": "proa-fleet-{fleet_id}"}}',
            "var/lib/proa/seed/user-data": cloud_config,
        }
        for name, text in files.items():
            (self.home / host / name).parent.mkdir(parents=True, exist_ok=True)
            (self.home / host / name).write_text(text)
        return self.home / host

    def reject(self, target, printed):
        """Let the logins of ``USER@HOST`` fail with this output of ssh."""
        (self.home / target.partition("@")[2] / target).write_text(printed)


def install(home, monkeypatch):
    """Put that ssh into the PATH."""
    programs = {
        "ssh": _SSH.format(home=home, program=tasks.PROGRAM),
        "task": _TASK.format(python=sys.executable, source=paths.PACKAGE.parent),
        "systemd-run": _SYSTEMD_RUN,
    }
    (home / "bin").mkdir(parents=True)
    for name, text in programs.items():
        (home / "bin" / name).write_text(text)
        (home / "bin" / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{home}/bin:{os.environ['PATH']}")
    return Hosts(home)
