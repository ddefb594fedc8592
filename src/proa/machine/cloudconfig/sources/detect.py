"""Decide from the facts about a machine which sources to try, in order.

Most machines have one source. Many have none, and then no boot waits for the network. The order is
documented in docs/reference/datasources.md.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from proa.machine.cloudconfig.document.parse import Problem, printable
from proa.machine.cloudconfig.sources import facts as known
from proa.machine.cloudconfig.sources.facts import Facts, value_of
from proa.machine.system.record import dataclass, field, replace

LOCAL = (
    "nocloud",
    "seed",
    "credentials",
    "fw-cfg",
    "config-drive",
    "ovf",
    "vmware",
    "xen",
    "vagrant",
    "file",
    "oem",
)
"""Kinds of sources that need no network, in order (a ``nocloud`` disk comes after
``config-drive``)."""

SERVICES: Mapping[str, str] = {
    "ec2": "http://169.254.169.254",
    "gce": "http://169.254.169.254",
    "azure": "http://169.254.169.254",
    "openstack": "http://169.254.169.254",
    "digitalocean": "http://169.254.169.254",
    "hetzner": "http://169.254.169.254",
    "oracle": "http://169.254.169.254",
    "aliyun": "http://100.100.100.200",
}
"""Metadata services and their URLs, in order."""

EC2_IPV6 = "http://[fd00:ec2::254]"

KINDS = (*LOCAL, "url", *SERVICES)

MAX_DEADLINE = 600
"""Most seconds to wait for a service. The timeout of the unit is 15 minutes."""

_SERIAL = "SMBIOS serial number"
_CMDLINE = "kernel command line"

_NOVA = ("OpenStack Nova", "OpenStack Compute")
_MARKS = (
    ("ec2", "sys_vendor", ("Amazon EC2", "e24cloud", "3DS Outscale")),
    ("ec2", "bios_vendor", ("Amazon EC2",)),
    ("ec2", "product_serial", ("*.brightbox.com",)),
    ("ec2", "chassis_asset_tag", ("*.zstack.io",)),
    ("gce", "product_name", ("Google Compute Engine", "Google")),
    ("gce", "product_serial", ("GoogleCloud-*",)),
    ("azure", "chassis_asset_tag", ("7783-7084-3265-9085-8269-3286-77",)),
    ("openstack", "product_name", _NOVA),
    ("openstack", "chassis_asset_tag", _NOVA),
    ("openstack", "chassis_asset_tag", ("OpenTelekomCloud", "SAP CCloud VM", "HUAWEICLOUD")),
    ("digitalocean", "sys_vendor", ("DigitalOcean",)),
    ("hetzner", "sys_vendor", ("Hetzner",)),
    ("oracle", "chassis_asset_tag", ("OracleCloud.com",)),
    ("aliyun", "product_name", ("Alibaba Cloud ECS",)),
    ("vmware", "sys_vendor", ("VMware*",)),
    ("vmware", "product_name", ("VMware*",)),
)
"""How the SMBIOS tables identify a platform, as in cloud-init's ds-identify. A star is any text."""

# Names of platforms on the kernel command lines of CoreOS and its successors.
_PLATFORM_WORDS = ("proa.platform", "coreos.oem.id", "flatcar.oem.id", "ignition.platform.id")
_OTHER_NAMES = {"aws": "ec2", "ec2-compat": "ec2", "gcp": "gce", "oraclecloud": "oracle"}


@dataclass(frozen=True)
class Candidate:
    """A possible source. ``at`` is a label, path or URL, depending on the kind.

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
    network = tuple(_network(facts))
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
    return Candidates(
        tuple(c for c in local if c.kind in selected),
        tuple(_selected_services(selected, network, where)),
        tuple(problems),
    )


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
        if key not in ("DATASOURCE", "DEADLINE"):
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


def _selected_services(
    selected: Mapping[str, str], network: tuple[Candidate, ...], where: str
) -> Iterator[Candidate]:
    """Return the detected sources of the named kinds, and other named services."""
    detected = [
        candidate
        for candidate in network
        if candidate.kind in selected and not selected[candidate.kind]
    ]
    yield from detected
    for kind, base in SERVICES.items():
        if kind in selected and not any(candidate.kind == kind for candidate in detected):
            yield Candidate(kind, selected[kind] or base, where)


# Local sources.


def _local(facts: Facts) -> Iterator[Candidate]:
    seed = nocloud_seed(facts)
    if seed is not None and seed.at.startswith("/"):
        yield seed
    yield from _files(facts, "seed")
    if facts.credentials:
        yield Candidate("credentials", facts.credentials, "systemd credential")
    if facts.fw_cfg:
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
    platforms = _platforms(facts)
    if "azure" not in platforms:  # there, it is read together with the metadata service
        yield from _disks(facts, "ovf")
    if "vmware" in platforms:
        yield Candidate("vmware", "", "SMBIOS")
    if facts.xenbus or facts.hypervisor == "xen":
        yield Candidate("xen", facts.xenbus, "Xen")
    for kind in ("vagrant", "file", "oem"):
        yield from _files(facts, kind)
    if "OEM" in facts.labels:
        yield Candidate("oem", f"/dev/disk/by-label/{facts.labels['OEM']}", "disk label")


def _disks(facts: Facts, kind: str) -> Iterator[Candidate]:
    for label, its_kind in known.LABELS.items():
        if its_kind == kind and label in facts.labels:
            yield Candidate(kind, f"/dev/disk/by-label/{facts.labels[label]}", "disk label")


def _files(facts: Facts, kind: str) -> Iterator[Candidate]:
    for path in facts.files:
        if known.FILES[path] == kind:
            yield Candidate(kind, path, "file")


def _platforms(facts: Facts) -> set[str]:
    """Return the platforms that the SMBIOS tables and Xen identify."""
    platforms = {
        kind
        for kind, name, marks in _MARKS
        if any(_matches(facts.dmi.get(name, ""), mark) for mark in marks)
    }
    # EC2 with Xen: the hypervisor's UUID begins with "ec2", or the machine's, which is its serial
    # number too.
    serial, uuid = (facts.dmi.get(name, "").lower() for name in ("product_serial", "product_uuid"))
    machine_id = serial if serial == uuid else ""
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
    kinds = dict.fromkeys(_platforms(facts), "SMBIOS")
    platform = (value_of(facts.cmdline, *_PLATFORM_WORDS) or "").lower()
    kinds.setdefault(_OTHER_NAMES.get(platform, platform), _CMDLINE)
    for kind, base in SERVICES.items():
        if kind in kinds:
            yield Candidate(kind, base, kinds[kind])
            if kind == "ec2":
                yield Candidate(kind, EC2_IPV6, kinds[kind])


# NoCloud on the kernel command line or in the SMBIOS serial number.

_SEED_NAMES = {"s": "seedfrom", "h": "local-hostname", "i": "instance-id"}

_DMI_WORDS = {
    "system-manufacturer": "sys_vendor",
    "system-product-name": "product_name",
    "system-serial-number": "product_serial",
    "system-uuid": "product_uuid",
    "system-version": "product_version",
    "chassis-asset-tag": "chassis_asset_tag",
    "chassis-manufacturer": "chassis_vendor",
    "chassis-serial-number": "chassis_serial",
    "baseboard-product-name": "board_name",
    "baseboard-manufacturer": "board_vendor",
    "baseboard-serial-number": "board_serial",
    "baseboard-asset-tag": "board_asset_tag",
}


def nocloud_seed(facts: Facts) -> Candidate | None:
    """Return the source for ``ds=nocloud[;name=value…]``, whose ``at`` is a directory, a URL or "".

    The kernel command line overrides the SMBIOS serial number. In a URL, words like
    ``__dmi.system-uuid__`` are replaced with values of this machine
    (cloudinit.readthedocs.io, "NoCloud").
    """
    serial = tuple(facts.dmi.get("product_serial", "").split())
    for line, where in ((facts.cmdline, _CMDLINE), (serial, _SERIAL)):
        name, _, rest = (value_of(line, "ds") or "").partition(";")
        if name.lower() in ("nocloud", "nocloud-net"):
            pairs = [item.partition("=") for item in rest.split(";")]
            fields = {_SEED_NAMES.get(key, key): value for key, _, value in pairs if value}
            address = fields.get("seedfrom", "").removeprefix("file://")
            if "__dmi." in address:
                address = _with_dmi(address, facts.dmi)
            return Candidate("nocloud", address, where, explicit=True, seed=fields)
    return None


def _with_dmi(address: str, dmi: Mapping[str, str]) -> str:
    import re
    from urllib.parse import quote  # rarely needed

    def fill(match: re.Match[str]) -> str:
        name = _DMI_WORDS.get(match[1])
        # Quoted, a value cannot change the rest of the URL.
        return quote(dmi.get(name, ""), safe="") if name else match[0]

    return re.sub(r"__dmi\.([a-z-]+)__", fill, address)
