"""``hostname`` and related keys, and ``manage_etc_hosts``."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Literal

from proa.machine.cloudconfig.changes import WriteFile
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section, Type
from proa.machine.cloudconfig.document.types import FLAG, NO, YES, always, matching
from proa.machine.cloudconfig.document.values import HOSTNAME_MAX, is_hostname
from proa.wire.record import dataclass

Hosts = Literal["localhost", "template"]


@dataclass(frozen=True)
class Names:
    hostname: str = ""
    fqdn: str = ""
    prefer_fqdn: bool | None = None
    preserve: bool = False
    """Keep the machine's current name."""
    hosts: Hosts | None = None


_HOSTNAME = matching(
    is_hostname,
    'a valid hostname: use letters, digits and "-" (not first or last), with dots between'
    f" parts, and at most {HOSTNAME_MAX} characters",
)


def _hosts(value: Value) -> Hosts | None:
    if value.word == "localhost":
        return "localhost"
    if value.word in ("template", *YES):
        return "template"
    if value.text() and value.word not in NO:
        value.reject(f"{value.quoted} is not one of localhost, true, false")
    return None


_HOSTS: Type[Hosts] = Type(_hosts, *FLAG.forms, ("string", ("localhost", "template")))


class NameKeys(Section):
    hostname = Key(_HOSTNAME, "", "at most 64 characters. Unlike cloud-init, Proa keeps its dots")
    fqdn = Key(_HOSTNAME, "", "full name for `/etc/hosts`; its first part is the default hostname")
    prefer_fqdn_over_hostname = Key(
        FLAG, None, "`true`: the full name is the hostname; `false`: only its first part"
    )
    preserve_hostname = Key(FLAG, False, "does not change the hostname")
    create_hostname_file = Key(
        always(True, "the name is always stored in /etc/hostname"), True, "`false` is ignored"
    )
    manage_etc_hosts = Key(
        _HOSTS,
        None,
        "`localhost` writes one line to `/etc/hosts`, as CoreOS does; `true` writes cloud-init's"
        " template. Your own edits stay",
    )


def read_names(keys: NameKeys) -> Names:
    prefer_fqdn = keys.prefer_fqdn_over_hostname
    preserve = keys.preserve_hostname
    return Names(keys.hostname, keys.fqdn, prefer_fqdn, preserve, keys.manage_etc_hosts)


def short_and_full(names: Names, cloud: str) -> tuple[str, str]:
    """Return the machine's name and its full name; both are empty if none is set.

    As with CoreOS, ``hostname`` may contain dots. With ``prefer_fqdn_over_hostname: false``, only
    the part before the first dot is used, as with cloud-init.
    """
    written = names.hostname or ("" if names.fqdn else cloud)
    full = names.fqdn or written
    short = full.partition(".")[0]
    if names.prefer_fqdn:
        return full, full
    if names.prefer_fqdn is False or not written:
        return written.partition(".")[0] or short, full
    return written, full


def check_files(value: Value, files: Iterable[WriteFile], names: Names) -> None:
    """Warn about files that compete with these keys, or with the cloud's name."""
    name = short_and_full(names, "")[0].encode()
    for file in files:
        if file.path == "/etc/hostname" and file.content.strip() != name:
            reason = "has /etc/hostname, so the name of the machine changes at its next reboot"
            value.advise(f"{reason}; set only the key hostname instead")
        if file.path == "/etc/hosts" and names.hosts and not file.append:
            value.advise("has /etc/hosts, which replaces that of manage_etc_hosts; use one of them")
