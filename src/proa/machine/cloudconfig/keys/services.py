"""The sections of ``coreos`` for updates, the OEM and CoreOS's services, except etcd and units."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section, Type
from proa.machine.cloudconfig.document.types import FLAG, LINE, matching, one_of, table
from proa.machine.system.unitfile import Variables
from proa.wire.record import dataclass

# Each option that is set becomes a variable, in the order of the rows. As on CoreOS, an empty text,
# false and 0 count as not set.


def _number(pattern: str) -> Type[str]:
    def unless_zero(_: Value, text: str) -> str | None:
        return text if text.strip("-0.") else None

    return Type(matching(pattern, "a number").then(unless_zero).read, ("number", ()))


SWITCH = FLAG.then(lambda _, on: "true" if on else None)
INTEGER = _number("-?[0-9]{1,18}")
_REAL = _number(r"-?[0-9]{1,18}(\.[0-9]{1,18})?")


def _variables(keys: Section, prefix: str, **other_names: str) -> Variables:
    values = keys.values().items()
    return tuple((other_names.get(name, prefix + name.upper()), value) for name, value in values)


# coreos.update: settings of update.conf.

_SERVER = matching(
    r"(?:static\+)?(?:https?://|file:///)[A-Za-z0-9._~:/?#\[\]@%=&+,-]{1,1000}|disabled",
    'an http or https address or "disabled"',
    secret=True,  # it may contain a password
)


class UpdateKeys(Section):
    group = Key(
        matching("[A-Za-z0-9_.{}-]{1,64}", "a group name"), None, "group on the update server"
    )
    reboot_strategy = Key(
        one_of("reboot", "off", "etcd-lock", "best-effort", "fleet-lock", "quiet"),
        None,
        "[how an update starts](update-conf.md#reboots); by default "
        "[`quiet`](../guides/updating.md#update-without-stopping-containers)",
    )
    server = Key(_SERVER, None, "URL of the update server; `disabled` turns updates off")


UPDATE = table(UpdateKeys, lambda keys: _variables(keys, ""))

# coreos.locksmith

# locksmith's rule for the start of its reboot window.
_START = r"((?i:sun|mon|tue|wed|thu|fri|sat) )?0*([0-9]|1[0-9]|2[0-3]):0*([0-9]|[1-5][0-9])"
# Go's durations. locksmith's own rule also accepts invalid ones.
DURATION = r"([0-9]{1,9}(\.[0-9]{1,9})?(h|ms|m|s)){1,4}"


class LocksmithKeys(Section):
    endpoint = etcd_cafile = etcd_certfile = etcd_keyfile = Key(
        LINE,
        None,
        "the etcd that coordinates reboots. Without `coreos.etcd2` on this machine, also "
        "set `reboot_strategy: etcd-lock`. A [`proa.cluster`](../guides/clusters.md) needs neither",
    )
    etcd_username = etcd_password = group = Key(
        LINE, None, "written, but not used: the group is that of `coreos.update`"
    )
    window_start = Key(
        matching(_START, 'a time like "Thu 04:00" or "4:00"'), None, "start of the reboot window"
    )
    window_length = Key(
        matching(DURATION, 'a length of time like "1h30m"'), None, "length of the window"
    )


def _locksmith(keys: LocksmithKeys) -> Variables:
    if bool(keys.window_start) != bool(keys.window_length):
        keys.whole.reject("needs both window_start and window_length, or neither")
    if keys.group or keys.etcd_username or keys.etcd_password:
        keys.whole.advise(
            "contains options that are not used: machines take turns within their group of "
            "coreos.update, and etcd knows them by their certificates"
        )
    window = {"window_start": "REBOOT_WINDOW_START", "window_length": "REBOOT_WINDOW_LENGTH"}
    return _variables(keys, "LOCKSMITHD_", **window)


LOCKSMITH = table(LocksmithKeys, _locksmith)

# coreos.fleet and coreos.flannel: services that the owner has to provide.

_FOR_FLEET = "option for your own `fleet.service`"
_FOR_FLANNEL = "written to `/run/flannel/options.env`"


class FleetKeys(Section):
    agent_ttl = authorized_keys_file = Key(LINE, None, _FOR_FLEET)
    disable_engine = Key(SWITCH, None, _FOR_FLEET)
    engine_reconcile_interval = Key(_REAL, None, _FOR_FLEET)
    etcd_cafile = etcd_certfile = etcd_keyfile = etcd_key_prefix = Key(LINE, None, _FOR_FLEET)
    etcd_request_timeout = Key(_REAL, None, _FOR_FLEET)
    etcd_servers = etcd_username = etcd_password = Key(LINE, None, _FOR_FLEET)
    metadata = public_ip = Key(LINE, None, _FOR_FLEET)
    token_limit = verbosity = Key(INTEGER, None, _FOR_FLEET)
    verify_units = Key(SWITCH, None, _FOR_FLEET)


class FlannelKeys(Section):
    etcd_endpoints = etcd_cafile = etcd_certfile = etcd_keyfile = Key(LINE, None, _FOR_FLANNEL)
    etcd_prefix = etcd_username = etcd_password = Key(LINE, None, _FOR_FLANNEL)
    ip_masq = subnet_file = interface = public_ip = Key(LINE, None, _FOR_FLANNEL)


def _fleet(keys: FleetKeys) -> Variables:
    if keys.values():
        keys.whole.advise(
            "has no effect: Proa has no fleet, which was discontinued in 2017; "
            "start units with coreos.units, or run Kubernetes or Nomad"
        )
    return _variables(keys, "FLEET_")


def _flannel(keys: FlannelKeys) -> Variables:
    if keys.values():
        keys.whole.advise(
            "is written to /run/flannel/options.env; run flanneld in a container that reads it"
        )
    return _variables(keys, "FLANNELD_", interface="FLANNELD_IFACE")


FLEET = table(FleetKeys, _fleet)
FLANNEL = table(FlannelKeys, _flannel)

# coreos.oem: the vendor of the image or the cloud.

_WORD = matching("[A-Za-z0-9._~+-]{1,64}", "one word of letters, digits and ._~+-")


class OemKeys(Section):
    id = Key(_WORD, None, "the vendor; without it, `/etc/oem-release` is not written")
    version_id = Key(_WORD, None, "written to `/etc/oem-release`")
    name = home_url = bug_report_url = Key(LINE, None, "written to `/etc/oem-release`")


@dataclass(frozen=True)
class Oem:
    """Without an ``id``, no file is written."""

    id: str = ""
    name: str = ""
    version_id: str = ""
    home_url: str = ""
    bug_report_url: str = ""

    @property
    def release(self) -> str:
        """Return /etc/oem-release with CoreOS's order and quoting. It always has all lines."""
        return (
            f"ID={self.id}\n"
            f"VERSION_ID={self.version_id}\n"
            f"NAME={_quoted(self.name)}\n"
            f"HOME_URL={_quoted(self.home_url)}\n"
            f"BUG_REPORT_URL={_quoted(self.bug_report_url)}\n"
        )


def _oem(keys: OemKeys) -> Oem:
    if keys.values() and not keys.id:
        keys.whole.advise("has no id, so /etc/oem-release is not written")
    return Oem(**keys.values())


OEM = table(OemKeys, _oem)


def _quoted(text: str) -> str:
    """Quote a text for a shell (os-release(5))."""
    return '"' + re.sub(r'(["\\$`])', r"\\\1", text) + '"'
