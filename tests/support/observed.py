"""A machine whose systemd and Docker answer with outputs copied from the real programs.

They are those of systemd 257 and Docker 26.1, without the fields that Proa ignores.
Times are in seconds since the kernel started. The boot's services start at 10 and finish at 60.
"""

import hashlib
import json
from datetime import UTC, datetime

from proa.machine.health import observe, sockets
from proa.machine.system.machine import Completed, System
from support import docker

POWER_ON = 1798330800
NOW = 500

_UNIT = """\
Type=simple
RemainAfterExit=no
Result=success
NRestarts=0
ExecMainExitTimestamp=
ExecMainStatus=0
ExecStart={ path=/srv/NAME ; argv[]=/srv/NAME ; ignore_errors=no ; start_time=[n/a] ; \
stop_time=[n/a] ; pid=42 ; code=(null) ; status=0/0 }
Id=NAME
RequiredBy=
WantedBy=multi-user.target
TriggeredBy=
ActiveState=active
SubState=running
FragmentPath=/etc/systemd/system/NAME
SourcePath=
DropInPaths=/usr/lib/systemd/system/service.d/+00-proa-staged.conf
UnitFileState=enabled
InactiveEnterTimestamp=
Job=
Transient=no
InvocationID=f39d02e33a7041059f5852eda42bb3ae"""

JOB = {"Type": "oneshot", "RemainAfterExit": "yes", "SubState": "exited"}


def _time(seconds):
    return datetime.fromtimestamp(POWER_ON + seconds, UTC)


def _stamps(event, seconds):
    return {
        f"{event}Timestamp": f"{_time(seconds):%a %F %T.%f} UTC" if seconds else "",
        f"{event}TimestampMonotonic": int(seconds * 1e6),
    }


def _nanoseconds(seconds):
    return f"{_time(seconds):%FT%T.%f}507Z"


def id_of(name):
    return hashlib.sha256(name.encode()).hexdigest()


class Host:
    """``failing`` has the beginnings of the commands that fail, or of "docker PATH" for its API."""

    def __init__(self, root):
        self.system = System(
            root,
            run=self.run,
            request=docker.api(self.describe),
            now=lambda: POWER_ON + NOW,
            monotonic=lambda: NOW,
        )
        self.units = {}
        self.journal = []
        self.containers = {}
        self.events = []
        self.listeners = []
        self.failing = ()
        self.write(sockets.PROGRAM, "")
        self.write("/usr/bin/docker", "")
        self.unit("basic.target", started=10)
        self.unit("multi-user.target", started=60)
        self.unit("docker.service", FragmentPath="/usr/lib/systemd/system/docker.service")

    def write(self, path, text):
        self.system.path(path).parent.mkdir(parents=True, exist_ok=True)
        self.system.path(path).write_text(text)

    def condition(self):
        return observe.states(self.system)

    def unit(self, name, started=20, ready=None, **properties):
        """Add or replace a unit. By default, it is an enabled service that runs."""
        defaults = dict(line.split("=", 1) for line in _UNIT.replace("NAME", name).splitlines())
        times = _stamps("InactiveExit", started) | _stamps("ActiveEnter", ready or started)
        self.units[name] = defaults | times | properties

    def log(self, unit, time, **fields):
        """Add an entry of systemd to the journal."""
        entry = {"_PID": "1", "_UID": "0", "__MONOTONIC_TIMESTAMP": str(int(time * 1e6))}
        self.journal.append({**entry, "UNIT": unit, **fields})

    def container(self, name, policy="always", started=30, restarts=0, ports=(), **state):
        """Add or replace a container of Docker, and return it. By default, it runs."""
        status = state.get("Status", "running")
        bindings = {
            f"{inner}/tcp": [{"HostIp": "", "HostPort": str(port)}] for port, inner in ports
        }
        self.containers[id_of(name)] = {
            "Id": id_of(name),
            "Created": _nanoseconds(started if policy == "no" else -1000),
            "State": {
                "Status": status,
                "Running": status in ("running", "restarting"),
                "ExitCode": 0,
                "Error": "",
                "StartedAt": _nanoseconds(started),
                "FinishedAt": "0001-01-01T00:00:00Z",
                **state,
            },
            "Image": f"sha256:{id_of('hello')}",
            "HostnamePath": f"/var/lib/docker/containers/{id_of(name)}/hostname",
            "Name": f"/{name}",
            "RestartCount": restarts,
            "HostConfig": {
                "RestartPolicy": {"Name": policy, "MaximumRetryCount": 0},
                "PortBindings": bindings,
                "AutoRemove": False,
            },
            "Config": {
                "AttachStdout": False,
                "Env": None,
                "Cmd": ["httpd", "-f"],
                "Image": "hello",
                "Entrypoint": None,
                "Labels": {},
            },
            "NetworkSettings": {"Ports": bindings},
        }
        return self.containers[id_of(name)]

    def event(self, name, action, time, container="", **attributes):
        """Add an event of Docker. ``container`` is its ID."""
        attributes |= {"image": "hello", "name": name}
        self.events.append(
            {
                "Type": "container",
                "Action": action,
                "Actor": {"ID": container or id_of(name), "Attributes": attributes},
                "time": int(POWER_ON + time),
                "timeNano": int((POWER_ON + time) * 1e9),
            }
        )

    def run(self, command, _seconds):
        if command[0] == "systemd-run":
            command = command[command.index("--") + 3 :]  # after `env HOME=/root`
        line = " ".join(command)
        if line.startswith(self.failing):
            return Completed(124, "\nit did not finish within 60 s")
        answers = {
            "systemctl list-units": self._list_units,
            "systemctl show --timestamp": lambda: self._show(command[command.index("--") + 1 :]),
            "journalctl": lambda: _lines(self.journal),
            "docker events": lambda: _lines(self.events),
            sockets.PROGRAM: lambda: json.dumps(self.listeners),
        }
        return Completed(
            0, next((f() for start, f in answers.items() if line.startswith(start)), "")
        )

    def describe(self, path):
        if f"docker {path}".startswith(self.failing):
            raise TimeoutError("timed out")
        return docker.paths_of(self.containers.values()).get(path)

    def _list_units(self):
        rows = (
            f"{name} loaded    {unit['ActiveState']} {unit['SubState']} A description\n"
            for name, unit in self.units.items()
            if not name.endswith(".target")
        )
        return "auditd.service   not-found inactive dead    auditd.service\n" + "".join(rows)

    def _show(self, names):
        units = (self.units[name].items() for name in names)
        return "\n".join("".join(f"{key}={value}\n" for key, value in unit) for unit in units)


def _lines(objects):
    return "".join(f"{json.dumps(fields)}\n" for fields in objects)
