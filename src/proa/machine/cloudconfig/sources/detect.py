"""Decide from the facts about a machine which sources to try, in order.

Most machines have one source. Many have none, and then no boot waits for the network. The order is
documented in docs/reference/datasources.md.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping

from proa.machine.cloudconfig.document import Problem, printable
from proa.machine.cloudconfig.sources import facts as known
from proa.machine.cloudconfig.sources.clouds import CLOUDS
from proa.machine.cloudconfig.sources.facts import Facts, value_of
from proa.wire.record import dataclass, field, replace

LOCAL = {
    "nocloud": "NoCloud",
    "seed": "seed",
    "credentials": "systemd credential",
    "fw-cfg": "QEMU fw_cfg",
    "config-drive": "config drive",
    "ovf": "OVF environment",
    "vmware": "VMware guestinfo",
    "xen": "Xen, vm-data in xenstore",
    "vagrant": "Vagrant's file",
    "file": "file",
    "oem": "OEM",
}
"""Kinds of sources that need no network, and their titles."""

KINDS = (*LOCAL, "url", *CLOUDS)

MAX_DEADLINE = 600
"""Most seconds to wait for a service. The timeout of the unit is 15 minutes."""

_SERIAL = "SMBIOS serial number"
_CMDLINE = "kernel command line"

# Names of platforms on the kernel command lines of CoreOS and its successors.
_PLATFORM_WORDS = ("proa.platform", "coreos.oem.id", "flatcar.oem.id", "ignition.platform.id")
_IGNITION_URLS = ("ignition.config.url", "flatcar.config.url", "coreos.config.url")


@dataclass(frozen=True)
class Candidate:
    """A possible source. ``at`` is a label, path or URL; "" for the usual addresses of a cloud.

    ``seed`` has the values in ``ds=nocloud;…``: ``instance-id``, ``local-hostname``. ``explicit``
    means that the owner named this source; other services are only used after it has failed.
    """

    kind: str
    at: str = field(default="", repr=False)
    why: str = ""
    explicit: bool = False
    seed: Mapping[str, str] = field(default_factory=dict, repr=False)


@dataclass(frozen=True)
class Candidates:
    local: tuple[Candidate, ...] = ()
    network: tuple[Candidate, ...] = ()
    problems: tuple[Problem, ...] = ()


def detect(facts: Facts) -> Candidates:
    selection, where = _selection(facts)
    local = tuple(_local(facts))
    network = tuple(_network(facts)) or _ignition_url(facts)
    problems: list[Problem] = []
    if facts.share == "no driver":
        message = "ignoring a 9p share, because this kernel has no driver for 9p"
        problems.append(Problem("warning", message))
    problems += _setting_problems(facts)
    if selection is None:
        return Candidates(local, network, tuple(problems))
    selected: dict[str, str] = {}
    for word in selection.replace(",", " ").split():
        name, _, address = word.partition("@")
        name = name.lower()
        if name in KINDS:
            selected[name] = address
        elif name != "none":
            problems.append(_unknown(name, where))
    # Detected services come first. The others are contacted too, because the owner named them.
    network = tuple(c for c in network if selected.get(c.kind) == "")
    selected_clouds = (Candidate(kind, selected[kind]) for kind in CLOUDS if kind in selected)
    network += tuple(c for c in selected_clouds if c not in network)
    return Candidates(tuple(c for c in local if c.kind in selected), network, tuple(problems))


def _selection(facts: Facts) -> tuple[str | None, str]:
    if (value := value_of(facts.cmdline, "proa.datasource")) is not None:
        return value, f"{_CMDLINE}, proa.datasource"
    return facts.settings.get("DATASOURCE"), f"{known.SETTINGS[0]}, DATASOURCE"


def deadline(facts: Facts) -> int | None:
    """Return the setting ``DEADLINE`` in seconds; ``None`` if it is missing or invalid."""
    value = facts.settings.get("DEADLINE", "")
    usable = value.isascii() and value.isdigit() and len(value) < 6
    return int(value) if usable and 0 < int(value) <= MAX_DEADLINE else None


def _setting_problems(facts: Facts) -> Iterator[Problem]:
    """Yield warnings about unknown and invalid settings."""
    for key in facts.settings:
        if key.startswith("/"):  # why a file cannot be read
            yield Problem("warning", f"{printable(key, 200)}; ignored")
        elif key not in ("DATASOURCE", "DEADLINE"):
            name = printable(key)
            message = f"{known.SETTINGS[0]}: unknown setting {name}; ignored"
            yield Problem("warning", message)
    if "DEADLINE" in facts.settings and deadline(facts) is None:
        message = f"{known.SETTINGS[0]}: DEADLINE must be a number of seconds up to {MAX_DEADLINE}"
        yield Problem("warning", f"{message}; ignored")


def _unknown(name: str, where: str) -> Problem:
    import difflib  # only for mistakes

    near = difflib.get_close_matches(name, KINDS, 1)
    hint = f'; did you mean "{near[0]}"?' if near else f"; use one of {', '.join((*KINDS, 'none'))}"
    return Problem("warning", f"{where}: unknown source {printable(name)}; ignored{hint}")


# Local sources.


def _local(facts: Facts) -> Iterator[Candidate]:
    seed = nocloud_seed(facts)
    if seed is not None and seed.at.startswith("/"):
        yield seed
    yield from _files(facts, "seed")
    if facts.credentials:
        yield Candidate("credentials", facts.credentials, "systemd credential")
    if facts.fw_cfg not in ("", known.FLATCAR):
        yield Candidate("fw-cfg", facts.fw_cfg, "QEMU fw_cfg")
    if facts.share == "9p":
        yield Candidate("config-drive", "9p", "9p share")
    yield from _disks(facts, "config-drive")
    disks = list(_disks(facts, "nocloud"))
    if seed is not None and not seed.at:
        # Values on the command line override those on the disk.
        disks = [replace(disk, seed=seed.seed) for disk in disks] or [seed]
    yield from disks
    yield from _files(facts, "nocloud")
    if "azure" not in _platforms(facts):  # there, it is read together with the metadata service
        yield from _disks(facts, "ovf")
    if any(facts.dmi.get(name, "").startswith("VMware") for name in ("sys_vendor", "product_name")):
        yield Candidate("vmware", "", "SMBIOS")
    if facts.xenbus or facts.hypervisor == "xen":
        yield Candidate("xen", facts.xenbus, "Xen")
    yield from _files(facts, "vagrant")
    yield from _files(facts, "file")
    if facts.fw_cfg == known.FLATCAR:
        # Last: after an update, it must not replace the source that a machine already uses.
        yield Candidate("fw-cfg", facts.fw_cfg, "QEMU fw_cfg")
    yield from _files(facts, "oem")
    yield from _disks(facts, "oem")


def _disks(facts: Facts, kind: str) -> Iterator[Candidate]:
    for label in known.LABELS[kind]:
        if label in facts.labels:
            yield Candidate(kind, f"/dev/disk/by-label/{facts.labels[label]}", "disk label")


def _files(facts: Facts, kind: str) -> Iterator[Candidate]:
    for path in facts.files:
        if known.FILES[path] == kind:
            yield Candidate(kind, path, "file")


def _platforms(facts: Facts) -> set[str]:
    """Return the platforms that the SMBIOS tables and Xen identify."""
    platforms = {
        kind
        for kind, cloud in CLOUDS.items()
        for name, marks in cloud.marks.items()
        if any(_matches(facts.dmi.get(name, ""), mark) for mark in marks)
    }
    # EC2 with Xen: the hypervisor's UUID begins with "ec2", or the machine's, which is its serial
    # number too. The first half of that UUID may have another byte order.
    serial, uuid = (facts.dmi.get(name, "").lower() for name in ("product_serial", "product_uuid"))
    machine_id = serial if serial[-17:] == uuid[-17:] else ""
    if machine_id.startswith("ec2") or facts.hypervisor_uuid.lower().startswith("ec2"):
        platforms.add("ec2")
    return platforms


def _matches(value: str, mark: str) -> bool:
    if mark.endswith("*"):
        return value.startswith(mark[:-1])
    return value.endswith(mark[1:]) if mark.startswith("*") else value == mark


# Sources on the network.


def _network(facts: Facts) -> Iterator[Candidate]:
    if address := value_of(facts.cmdline, "cloud-config-url", "cloud_config_url"):
        yield Candidate("url", address, _CMDLINE, explicit=True)
    seed = nocloud_seed(facts)
    if seed is not None and seed.at and not seed.at.startswith("/"):
        yield seed
    detected = _platforms(facts)
    platform = (value_of(facts.cmdline, *_PLATFORM_WORDS) or "").lower()
    for kind, cloud in CLOUDS.items():
        if kind in detected or platform in (kind, *cloud.aliases):
            yield Candidate(kind)


def _ignition_url(facts: Facts) -> tuple[Candidate, ...]:
    # Not explicit: after an update, it must not replace the source that a machine already uses.
    url = value_of(facts.cmdline, *_IGNITION_URLS) or ""
    return (Candidate("url", url, _CMDLINE),) if url.startswith(("http://", "https://")) else ()


# NoCloud on the kernel command line or in the SMBIOS serial number.

_SEED_NAMES = {"s": "seedfrom", "h": "local-hostname", "i": "instance-id"}


def nocloud_seed(facts: Facts) -> Candidate | None:
    """Return the source for ``ds=nocloud[;name=value…]``, whose ``at`` is a directory, a URL or "".

    The kernel command line overrides the SMBIOS serial number.
    """
    serial = tuple(facts.dmi.get("product_serial", "").split())
    for line, where in ((facts.cmdline, _CMDLINE), (serial, _SERIAL)):
        name, _, rest = (value_of(line, "ds") or "").partition(";")
        if name.lower() in ("nocloud", "nocloud-net"):
            pairs = [item.partition("=") for item in rest.split(";")]
            fields = {_SEED_NAMES.get(key, key): value for key, _, value in pairs if value}
            address = seed_address(fields.get("seedfrom", ""), facts.dmi)
            return Candidate("nocloud", address, where, explicit=True, seed=fields)
    return None


def seed_address(seedfrom: str, dmi: Mapping[str, str]) -> str:
    """Return a directory or URL, with words like ``__dmi.system-uuid__`` replaced."""

    def fill(match: re.Match[str]) -> str:
        from urllib.parse import quote  # rarely needed

        name = known.DMI_NAMES.get(match[1])
        # Quoted, a value cannot change the rest of the URL.
        return quote(dmi.get(name, ""), safe="") if name else match[0]

    return re.sub(r"__dmi\.([a-z-]+)__", fill, seedfrom.removeprefix("file://"))
