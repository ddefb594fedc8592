"""``coreos.units``: unit files, drop-ins and commands."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.document.table import Key, Section
from proa.machine.cloudconfig.document.types import (
    FILLED,
    FLAG,
    TEXT,
    list_of,
    matching,
    one_of,
    table,
)
from proa.wire.record import dataclass, field, replace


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
    disable: bool = False
    unmask: bool = False
    at_boot: bool = False
    """Whether to start or stop it in this boot already."""

    @property
    def for_networkd(self) -> bool:
        return self.name.endswith((".network", ".netdev", ".link"))


_UNIT_STEM = r"[A-Za-z0-9:_.\\@-]{1,200}"
UNIT_NAME = (
    _UNIT_STEM + r"\.(service|socket|device|mount|automount|swap|target|path|timer|slice|scope"
    r"|network|netdev|link)"
)
DROP_IN_NAME = r"[A-Za-z0-9:_.@-]{1,200}\.conf"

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

# On CoreOS, sshd's port was changed with another sshd.socket or sshd.service.
_PORT = {
    "sshd.socket": "ssh.service keeps port 22 open",
    "sshd.service": "ssh.service uses port 22 already",
}
_MOVE_PORT = "to change the port, write a Port line to /etc/ssh/sshd_config.d/port.conf"

# CoreOS's example for TLS had these. etcd 3.5 would silently stop checking client certificates.
_ETCD_CA = r"\bETCD_(?:PEER_)?CA_FILE\b"
_TRUSTED_CA = "set trusted_ca_file and client_cert_auth under coreos.etcd2 (and peer_…)"


class DropInKeys(Section):
    name = Key(
        matching(DROP_IN_NAME, 'a file name like "10-web.conf"'),
        "",
        "name of the file",
        required=True,
    )
    content = Key(TEXT, "", "content of the file", required=True)


def _drop_in(keys: DropInKeys) -> DropIn:
    keys.whole.problems.survey.unit_file(keys.at("content").advise, keys.name, keys.content)
    return DropIn(keys.name, keys.content)


def _is_name(text: str) -> bool:
    unit, slash, drop_in = text.partition(".d/")  # the syntax of early 2014
    return bool(
        re.fullmatch(UNIT_NAME, unit) and (not slash or re.fullmatch(DROP_IN_NAME, drop_in))
    )


class UnitKeys(Section):
    name = Key(
        matching(_is_name, 'a unit name like "web.service"'),
        "",
        "`.network`, `.netdev` and `.link` configure networkd; `x.service.d/y.conf` is a drop-in",
        required=True,
    )
    content = Key(FILLED, None, "content of the unit file")
    drop_ins = Key(list_of(table(DropInKeys, _drop_in)), (), "drop-in files")
    enable = Key(FLAG, False, "enables the unit, but does not start it")
    runtime = Key(FLAG, False, "writes to `/run` instead of `/etc`")
    mask = Key(FLAG, False, "masks the unit")
    command = Key(one_of(*COMMANDS), None, "runs at every boot, in the order of the units")
    disable = unmask = Key(FLAG, False, "Proa only: the opposite of `enable` or `mask`")
    now = Key(FLAG, False, "Proa only: `enable` also starts the unit once, and `disable` stops it")


def _unit(keys: UnitKeys) -> Unit | None:
    values = keys.values()
    at = keys.at("name")
    now = values.pop("now")
    unit = Unit(**values, at_boot=now)
    name, _, drop_in = keys.name.partition(".d/")
    if keys.content:
        at.problems.survey.unit_file(keys.at("content").advise, drop_in or name, keys.content)
    if drop_in:
        if not keys.content:
            keys.whole.reject("has no content")
            return None
        drop_ins = (*unit.drop_ins, DropIn(drop_in, keys.content))
        unit = replace(unit, name=name, content=None, drop_ins=drop_ins)
    used = unit.command or unit.enable or unit.disable
    if used or (unit.mask if name == LOCKSMITHD else unit.drop_ins):  # its drop-ins do apply
        at.problems.survey.unit(at.advise if at.translated else at.warn, name)
    elif unit.mask and name not in OTHER_NAMES:
        at.problems.survey.turns_off(keys.at("mask").advise, name)
    if name in ("etcd.service", "etcd2.service"):
        contents = "\n".join(drop_in.content for drop_in in unit.drop_ins)
        for lost in re.findall(_ETCD_CA, contents)[:1]:
            keys.whole.advise(f"sets {lost}, which etcd 3.5 does not read: {_TRUSTED_CA}")
    if name in _PORT and unit.content:
        at.warn(f"{name}: {_PORT[name]}; {_MOVE_PORT}")
    return unit


UNITS = list_of(table(UnitKeys, _unit))
