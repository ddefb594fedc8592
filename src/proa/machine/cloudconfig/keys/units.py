"""``coreos.units``: unit files, drop-ins and commands."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.document.parse import Node, printable
from proa.machine.cloudconfig.document.reader import Reader
from proa.machine.system.record import dataclass, field


@dataclass(frozen=True)
class DropIn:
    name: str
    content: str = field(repr=False)


@dataclass(frozen=True)
class Unit:
    name: str
    content: str | None = field(default=None, repr=False)
    drop_ins: tuple[DropIn, ...] = ()
    enable: bool = False
    runtime: bool = False
    mask: bool = False
    command: str | None = None
    # Only Ignition configs have these.
    disable: bool = False
    unmask: bool = False
    at_boot: bool = False
    """Whether to start or stop it in this boot already."""

    @property
    def for_networkd(self) -> bool:
        return self.name.endswith((".network", ".netdev", ".link"))


_UNIT_STEM = r"[A-Za-z0-9:_.\\@-]{1,200}"
UNIT_NAME = re.compile(
    _UNIT_STEM + r"\.(service|socket|device|mount|automount|swap|target|path|timer|slice|scope"
    r"|network|netdev|link)"
)
DROP_IN_NAME = re.compile(r"[A-Za-z0-9:_.@-]{1,200}\.conf")

COMMANDS = (
    *("start", "stop", "restart", "reload"),
    *("try-restart", "reload-or-restart", "reload-or-try-restart"),
)

# Units of CoreOS, and their names on Proa.
OTHER_NAMES = {
    "etcd2.service": "etcd.service",
    "update-engine.service": "proa-update.timer",
    "update-engine-stub.service": "proa-update.timer",
    "update-engine-stub.timer": "proa-update.timer",
}
LOCKSMITHD = "locksmithd.service"
NOT_HERE = {
    "fleet.service": "Proa has no fleet; start units with coreos.units",
    "fleet.socket": "Proa has no fleet; start units with coreos.units",
    "flanneld.service": "run flanneld in a container",
    "early-docker.service": "use docker.service",
    "etcd-member.service": "use etcd.service and coreos.etcd2",
    "coreos-metadata.service": "the cloud's addresses are in /etc/environment",
    "sshd.socket": "sshd runs as ssh.service",
    "ntpd.service": "systemd-timesyncd sets the time; do not mask it",
    "iscsid.service": "Proa has no iSCSI",
    LOCKSMITHD: (
        "Proa has its own reboot manager;"
        " set coreos.update.reboot_strategy to control reboots after updates"
    ),
}

# On CoreOS, sshd's port was changed with another sshd.socket or sshd.service.
_PORT = {
    "sshd.socket": "ssh.service keeps port 22 open",
    "sshd.service": "ssh.service uses port 22 already",
}
_MOVE_PORT = "to change the port, write a Port line to /etc/ssh/sshd_config.d/port.conf"

# CoreOS's example for TLS had these. etcd 3.5 would silently stop checking client certificates.
_ETCD_CA = r"\bETCD_(?:PEER_)?CA_FILE\b"
_TRUSTED_CA = "set trusted_ca_file and client_cert_auth under coreos.etcd2 (and peer_…)"


def read_unit(r: Reader, node: Node, key: str) -> Unit | None:
    known = ("name", "content", "drop_ins", "enable", "runtime", "mask", "command")
    entries = r.table(node, key, known)
    name = r.text(*entries.at("name"))
    if not name:
        r.advise(node, key, "has no name; ignored")
        return None
    content = r.text(*entries.at("content"))
    drop_ins = r.each(*entries.at("drop_ins"), _drop_in)
    # The syntax of early 2014: "name: foo.service.d/10-x.conf" with content.
    stem, slash, conf = name.partition(".d/")
    if slash and UNIT_NAME.fullmatch(stem) and DROP_IN_NAME.fullmatch(conf) and content:
        name, drop_ins, content = stem, (*drop_ins, DropIn(conf, content)), None
    expected = f"one of {', '.join(COMMANDS)}"
    command = r.match(*entries.at("command"), COMMANDS.__contains__, expected)
    enable = r.flag(*entries.at("enable"))
    runtime = r.flag(*entries.at("runtime"))
    mask = r.flag(*entries.at("mask"))
    if not UNIT_NAME.fullmatch(name):
        r.reject(*entries.at("name"), f'"{printable(name)}" is not a unit name like "web.service"')
        return None
    used = command or enable or (mask and name == LOCKSMITHD)
    if name in NOT_HERE and not content and used:
        r.warn(entries["name"], f"{key}.name", f"{name} is ignored: {NOT_HERE[name]}")
    if name in ("etcd.service", "etcd2.service"):
        for number, drop_in in enumerate(drop_ins):
            if lost := re.findall(_ETCD_CA, drop_in.content):
                here = f"{key}.drop_ins[{number}].content"
                reason = f"sets {lost[0]}, which etcd 3.5 does not read: {_TRUSTED_CA}"
                r.advise(entries["name"], here, reason)
    if name in _PORT and content:
        r.warn(entries["name"], f"{key}.name", f"{name}: {_PORT[name]}; {_MOVE_PORT}")
    return Unit(name, content or None, drop_ins, enable, runtime, mask, command)


def _drop_in(r: Reader, node: Node, key: str) -> DropIn | None:
    entries = r.table(node, key, ("name", "content"))
    name = r.text(*entries.at("name"))
    content = r.text(*entries.at("content"))
    if not name or not content:
        r.advise(node, key, "needs a name and content; ignored")
        return None
    if not DROP_IN_NAME.fullmatch(name):
        r.reject(*entries.at("name"), f'"{printable(name)}" is not a file name like "10-web.conf"')
        return None
    return DropIn(name, content)
