"""cloud-init's keys for the system: time, certificates, DNS, disks and commands."""

from __future__ import annotations

import re

from proa.machine.cloudconfig.changes import (
    DNS_SERVERS,
    TIME_SERVERS,
    Change,
    EnableUnit,
    Home,
    Power,
    Trust,
    WriteFile,
)
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.parse import Text
from proa.machine.cloudconfig.document.pem import certificates_in
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, Type
from proa.machine.cloudconfig.document.types import (
    FILLED,
    FLAG,
    NO,
    TEXT_OR_EMPTY,
    accepts,
    list_of,
    matching,
    one_of,
    table,
)
from proa.machine.cloudconfig.keys.commands import EARLY_SCRIPT, SCRIPT
from proa.machine.cloudconfig.keys.disks import DiskKeys, Disks, read_disks
from proa.machine.cloudconfig.keys.ending import EndingKeys
from proa.machine.cloudconfig.keys.ignored import IgnoredKeys
from proa.machine.cloudconfig.keys.packages import PACKAGES
from proa.machine.cloudconfig.keys.write_files import BYTES, decoded
from proa.wire.record import dataclass, field

MAX_CERTIFICATES = 200


@dataclass(frozen=True)
class System:
    bootcmd: bytes | None = field(default=None, repr=False)
    runcmd: bytes | None = field(default=None, repr=False)
    seed: bytes = field(default=b"", repr=False)
    timezone: str | None = None
    settings: tuple[Change, ...] = ()
    """Locale, certificates, time servers and DNS."""
    disks: Disks = field(default_factory=Disks)
    power: Power | None = None
    home: Home | None = None
    message: str | None = None


def _names(pattern: str) -> Type[tuple[str, ...]]:
    """Accept addresses or names that are safe in a file of settings."""
    name = matching(pattern, "an address or a name")

    @accepts(name)
    def item(value: Value) -> str | None:
        if isinstance(value.node, Text) and not value.word:
            value.reject("is empty")
        return name.read(value)

    return list_of(item, single=True)


_SERVERS = _names("[A-Za-z0-9]([A-Za-z0-9.:%_-]{0,252}[A-Za-z0-9])?|::1?")
_DOMAINS = _names(r"~?[A-Za-z0-9_]([A-Za-z0-9_.-]{0,251}[A-Za-z0-9_])?\.?|~\.")


def _setting(name: str, *words: str) -> str:
    return f"{name}={' '.join(dict.fromkeys(words))}\n" if words else ""


class NtpKeys(Section):
    servers = pools = Key(_SERVERS, (), "time servers")
    enabled = Key(FLAG, None, "`false`: does not configure the client")
    ntp_client = Key(FILLED, "auto", "`auto` or `systemd-timesyncd`; others are ignored")
    peers = Ignored("systemd-timesyncd has no peers")
    allow = Ignored("systemd-timesyncd is only a client; run a server in a container")
    config = Ignored("the NTP client is systemd-timesyncd; set servers and pools")


def _clock(keys: NtpKeys) -> tuple[Change, ...]:
    client = keys.at("ntp_client")
    if keys.ntp_client.lower() not in ("auto", "systemd-timesyncd"):
        client.advise(f"{client.quoted} is not on Proa; systemd-timesyncd is used")
    if "enabled" in keys and not keys.enabled:
        return ()
    enable = EnableUnit("systemd-timesyncd.service")
    if servers := _setting("NTP", *keys.servers, *keys.pools):
        return WriteFile(TIME_SERVERS, f"[Time]\n{servers}".encode()), enable
    return (enable,)


class ResolverKeys(Section):
    nameservers = Key(_SERVERS, (), "DNS servers")
    domain = searchdomains = Key(_DOMAINS, (), "search domains")
    sortlist = Ignored("systemd-resolved does not support it")
    options = Ignored("write a file in /etc/systemd/resolved.conf.d instead")


def _resolver(keys: ResolverKeys) -> str:
    domains = _setting("Domains", *keys.domain, *keys.searchdomains)
    return _setting("DNS", *keys.nameservers) + domains


_ZONE = matching(
    "[A-Za-z][A-Za-z0-9_+-]{0,31}(/[A-Za-z0-9_+-]{1,32}){0,2}", "a time zone like Europe/Berlin"
)
LOCALES = {"c.utf-8": "C.UTF-8", "c.utf8": "C.UTF-8", "c": "C", "posix": "C"}


@_ZONE.then
def _zone(value: Value, name: str) -> str:
    if re.search("(^|/)(?!posix|right)[a-z]|^[A-Z]{4,}/", name):
        value.advise(f"{value.quoted} is case-sensitive; write it like Europe/Berlin or UTC")
    return name


@FILLED.then
def _locale(value: Value, name: str) -> tuple[Change, ...]:
    if locale := LOCALES.get(name.lower()):
        return (WriteFile("/etc/locale.conf", f"LANG={locale}\n".encode()),)
    if value.word not in NO:
        reason = "is not available on Proa, which has only C.UTF-8; ignored; use it in a container"
        value.advise(f"{value.quoted} {reason}")
    return ()


_PEM = TEXT_OR_EMPTY.then(lambda value, text: (value, certificates_in(text)))


class TrustKeys(Section):
    trusted = Key(list_of(_PEM, single=True), (), "PEM certificates, for all programs and docker")
    remove_defaults = Key(FLAG, False, "trusts only these; `ca_certs: {}` restores the defaults")


def _trust(keys: TrustKeys) -> tuple[Change, ...]:
    certificates: list[str] = []
    for item, (blocks, valid) in keys.trusted:
        certificates += blocks
        if not blocks or not valid:  # it may be a private key, so it is never repeated
            item.strict |= keys.remove_defaults  # the machine could trust no server
            item.reject("contains something other than PEM certificates")
    if len(certificates) > MAX_CERTIFICATES:
        keys.whole.strict = True
        keys.whole.reject(f"has more than {MAX_CERTIFICATES} certificates")
    return (Trust(tuple(dict.fromkeys(certificates)), keys.remove_defaults),)


class SeedKeys(Section):
    data = Key(BYTES, b"", "the data")
    encoding = Key(
        one_of("raw", "base64", "b64", "gzip", "gz", any_case=True), "raw", "encoding of `data`"
    )
    file = Key(FILLED, "/dev/urandom", "others are ignored")
    command = command_required = Ignored("the kernel uses the processor and virtio-rng")


def _seed(keys: SeedKeys) -> bytes | None:
    if keys.file not in ("/dev/urandom", "/dev/random"):
        keys.at("file").advise(f'"{printable(keys.file)}" is ignored; /dev/urandom is used')
    if not keys.data or keys.at("encoding").rejected:
        return None
    return decoded(keys.at("data"), keys.data, keys.encoding)


class SettingKeys(Section):
    ntp = Key(table(NtpKeys, _clock), (), "configures systemd-timesyncd", bare=True)
    timezone = Key(_zone, None, "a time zone such as `Europe/Berlin`")
    locale = Key(_locale, (), "`C.UTF-8` or `C`; others are ignored")
    ca_certs = Key(table(TrustKeys, _trust), (), "trusted certificates", bare=True)
    manage_resolv_conf = Key(FLAG, False, "applies `resolv_conf`")
    resolv_conf = Key(
        table(ResolverKeys, _resolver),
        "",
        "configures systemd-resolved; needs `manage_resolv_conf`",
    )
    random_seed = Key(table(SeedKeys, _seed), b"", "adds data to the kernel's random pool, once")
    packages = Key(
        PACKAGES,
        (),
        "installs nothing, but a package of an [extension](extensions.md)"
        " enables it. Otherwise, use a container or [your recipe](../guides/building.md)",
    )


class CommandKeys(Section):
    bootcmd = Key(
        EARLY_SCRIPT, None, "runs early at every boot, **without the network**; at most 110 seconds"
    )
    runcmd = Key(SCRIPT, None, "runs once for each instance, late and without a time limit")


class SystemKeys(IgnoredKeys, EndingKeys, SettingKeys, DiskKeys, CommandKeys):
    """The top-level keys that many documents do without."""


def read_system(keys: SystemKeys) -> System:
    settings: list[Change] = [*keys.locale, *keys.ca_certs, *keys.ntp]
    if keys.manage_resolv_conf:
        settings.append(WriteFile(DNS_SERVERS, f"[Resolve]\n{keys.resolv_conf}".encode()))
    else:
        reason = 'is ignored without "manage_resolv_conf: true", as in cloud-init'
        keys.at("resolv_conf").advise(reason)
    return System(
        bootcmd=keys.bootcmd,
        runcmd=keys.runcmd,
        seed=keys.random_seed,
        timezone=keys.timezone,
        settings=tuple(settings),
        disks=read_disks(keys),
        power=keys.power_state,
        home=keys.phone_home,
        message=keys.final_message.strip() or None,
    )
