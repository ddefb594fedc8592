"""``proa``: keys that neither CoreOS nor cloud-init has (docs/reference/proa-section.md)."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from proa.machine.cloudconfig.changes import Directory, Link, Storage
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Deferred, Key, Section, Type
from proa.machine.cloudconfig.document.types import (
    LINE,
    is_line,
    list_of,
    matching,
    number,
    one_of,
    parsed,
    table,
    words_of,
)
from proa.machine.cloudconfig.keys.commands import HOST_COMMAND, fits_shell
from proa.machine.cloudconfig.keys.containers import CONTAINERS, KEEP
from proa.machine.cloudconfig.keys.links import DIRECTORIES, LINKS
from proa.machine.cloudconfig.keys.services import DURATION, SWITCH
from proa.machine.system.unitfile import Variables
from proa.wire.record import dataclass, field

if TYPE_CHECKING:  # most documents declare no containers
    from proa.machine.apps.declaration import Declaration
    from proa.machine.containers.container import Container

CHECK_SECONDS = 60
"""Longest timeout of a check, because proa-health stops it then."""


@dataclass(frozen=True)
class HealthCheck:
    """``command`` is a list of words, or a text for /bin/sh. ``timeout`` is in seconds."""

    name: str
    command: tuple[str, ...] | str = field(repr=False)
    timeout: int = 10

    @property
    def script(self) -> str:
        import shlex  # few documents have commands here

        words = (self.command,) if isinstance(self.command, str) else self.command
        command = shlex.join(words)
        if isinstance(self.command, str):
            command = f"/bin/sh -c {command}"
        return (
            "#!/bin/sh\n"
            "# Written at boot from proa.health_checks in this machine's cloud-config.\n"
            f"exec timeout {self.timeout} {command}\n"
        )


@dataclass(frozen=True)
class Service:
    """A service that runs in no container. It is up if its ``unit`` is, and ``check`` succeeds."""

    name: str
    port: str
    unit: str = ""
    check: str = ""
    keep: str = ""


@dataclass(frozen=True)
class Proa:
    health_checks: tuple[HealthCheck, ...] = ()
    containers: tuple[Container, ...] = ()
    apps: tuple[Declaration, ...] = ()
    update: Variables = ()
    """Settings of update.conf."""
    enrol_token: str = field(default="", repr=False)
    reboot_window: Variables = ()
    services: tuple[Service, ...] = ()
    extensions: tuple[str, ...] = ()
    kernel_arguments: tuple[str, ...] = ()
    """Those that must not exist start with ``-``."""
    directories: tuple[Directory, ...] = ()
    """Parents come before the directories in them."""
    links: tuple[Link, ...] = ()
    cluster: Variables = field(default=(), repr=False)
    """Settings of cluster.conf."""
    kubernetes: Variables = ()
    """Settings of kubernetes.conf."""
    proxy: Variables = field(default=(), repr=False)
    storage: Storage | None = None
    firewall: tuple[str, ...] | None = None
    """The rules for open ports, or None without a firewall."""


# systemd checks the rest (systemd.time(7)).
_EVENT = r"(?!.*\b(2[4-9]|[3-9][0-9]):)[A-Za-z0-9*~][A-Za-z0-9:.,/*~ _+-]{1,100}"
_WINDOWS = matching(
    lambda text: is_line(text) and re.fullmatch(f"{_EVENT}(; ?{_EVENT})*", text),
    'reboot windows like "Sat 02:00 +2h; 04:00 +30m"',
)
_RATE = matching("[0-9]{1,12}[KMG]?", "a number of bytes per second such as 500K or 2M")
_NAME = matching("[A-Za-z0-9][A-Za-z0-9._-]{0,63}", "a name of letters, digits and ._-")
ENROL_TOKEN = r"([0-9a-f]{8})\.([A-Za-z0-9_-]{22,64})"  # noqa: S105 (a pattern)
"""As in ``wire.report``, which is too slow to import at boot."""
_REBOOTS = "../guides/reboots.md"


@number(0, 86400, "a number of seconds").then
def _seconds(value: Value, seconds: int) -> str | None:
    if not seconds:
        value.advise("is 0, so the default applies; the shortest time is 1")
    return value.word if seconds else None


def _variables(keys: Section, prefix: str = "") -> Variables:
    return tuple((prefix + name.upper(), value) for name, value in keys.values().items())


def _checked(value: Value, settings: Variables) -> Variables:
    """Warn about reboot windows that never open. Skipping them would allow all reboots."""
    if any(name.startswith("REBOOT_WINDOW") for name, _ in settings):
        from proa.machine.update import conf

        for warning in conf.check_windows(dict(settings)):
            value.advise(f"has a mistake: {warning}")
    return settings


class UpdateKeys(Section):
    payload = Key(
        one_of("auto", "full", "image"),
        None,
        "`auto` (the smallest download), `full` (no deltas) or `image` (complete images)",
    )
    download_rate = Key(
        _RATE, None, "maximum bytes per second, with `K`, `M` or `G`; at least 1024"
    )
    health_timeout = Key(_seconds, None, "seconds until a new version must be healthy")
    reboot_delay = Key(_seconds, None, "seconds that users have to finish before a reboot")
    reboot_hook_timeout = Key(
        _seconds,
        None,
        f"seconds for each program that [prepares a reboot]({_REBOOTS}#prepare-a-reboot)",
    )
    reboot_windows = Key(
        _WINDOWS, None, f"several [reboot windows]({_REBOOTS}#reboot-only-at-certain-times)"
    )
    fleet_lock = Key(
        matching("https?://[!-~]{1,4096}", "the URL of a FleetLock server"),
        None,
        f"URL of a [FleetLock server]({_REBOOTS}#machines-without-a-cluster)",
    )
    machine_alias = Key(_NAME, None, "name on the update server; by default, the hostname")
    enrol_token = Key(
        matching(ENROL_TOKEN, "a token from `proa token create NAME --scope enrol`", secret=True),
        None,
        "token with which the machine [enrols](updates.md#signed-reports) on the update server",
    )


class WindowKeys(Section):
    start = Key(
        matching(_EVENT, 'a time like "4:00" or "Sat 02:00 Europe/Berlin"'),
        None,
        f"`4:00`, `Sun 4:00` or another [calendar event]({_REBOOTS}#reboot-only-at-certain-times)",
    )
    length = Key(matching(DURATION, 'a length of time like "1h30m"'), None, "`2h` or `1h30m`")


def _window(keys: WindowKeys) -> Variables:
    settings = _variables(keys, "REBOOT_WINDOW_")
    if bool(keys.start) != bool(keys.length):
        keys.whole.reject("needs both start and length")
        return settings
    return _checked(keys.whole, settings)


_JOIN = matching(
    "https?://[!-~]{1,4096}/join/[0-9a-f]+#[A-Za-z0-9_-]+",
    "a join URL from `proa cluster new`",
    secret=True,
)


class ClusterKeys(Section):
    join = Key(_JOIN, None, "the join URL. Anyone who knows it can join the cluster")
    address = Key(
        matching("[0-9A-Fa-f:.]+", "an IP address of this machine"),
        None,
        "address for other machines; by default, the one it uses to reach the update server",
    )
    certificates_only = Key(
        SWITCH,
        None,
        "local programs need a certificate too, so `curl` and `etcdctl` need options",
        safe=lambda meant: meant,
    )


def _cluster(keys: ClusterKeys) -> Variables:
    if "join" not in keys:
        keys.whole.reject("has no join URL")
    return _variables(keys)


_LABEL = matching("[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", "a name like web or web-db")
_PORT = number(1, 99999, "a port").then(lambda _, port: str(port))
_UNIT = matching(r"[A-Za-z0-9@:_.\\-]+\.[a-z]+", "a unit like web.service")


class ServiceKeys(Section):
    name = Key(_LABEL, "", "lowercase letters, digits and `-`", required=True)
    port = Key(_PORT, "", "its port on this machine", required=True)
    unit = Key(_UNIT, "", "announce the service only while this systemd unit is active")
    check = Key(
        LINE,
        "",
        "announce it only while this command for `/bin/sh` succeeds. It runs every two seconds"
        " and may take five",
    )
    keep = KEEP


def _service(keys: ServiceKeys) -> Service:
    keys.whole.problems.survey.script(keys.at("check").advise, keys.check)
    return Service(**keys.values())


class CheckKeys(Section):
    name = Key(
        _NAME,
        "",
        "file name in `/etc/proa/health.d`: letters, digits and `._-`."
        " Checks run in alphabetical order",
        required=True,
    )
    command = Key(HOST_COMMAND.then(fits_shell), "", "exit status 0 means healthy", required=True)
    timeout = Key(number(1, CHECK_SECONDS), 10, "1 to 60 seconds; a slower check has failed")


@list_of(table(CheckKeys, lambda keys: HealthCheck(**keys.values()))).then
def _checks(value: Value, checks: tuple[HealthCheck, ...]) -> tuple[HealthCheck, ...]:
    if len({check.name for check in checks}) < len(checks):
        value.reject("has two items with the same name")
    return checks


_EXTENSIONS = words_of(matching("[a-z][a-z0-9_-]{0,31}", "lowercase letters, digits, _ and -"))


@parsed
def _argument(text: str) -> str:
    from proa.machine.system import cmdline  # few documents have any

    return " ".join(map(cmdline.checked, text.split()))


class KernelArgumentKeys(Section):
    should_exist = Key(list_of(_argument), (), "arguments to add, such as `nosmt`")
    should_not_exist = Key(
        list_of(matching("[ -~]{1,1024}", "one line in ASCII")),
        (),
        "arguments that the machine must not have, even if another document adds them",
    )


def _kernel_arguments(keys: KernelArgumentKeys) -> tuple[str, ...]:
    return (*keys.should_exist, *(f"-{word}" for word in " ".join(keys.should_not_exist).split()))


def _proxy_setting(value: Value, text: str) -> str:
    from proa.machine.system import proxy  # few documents have one

    if problem := proxy.problem(value.key.rpartition(".")[2], text):
        value.advise(problem)
    return text


_PROXY = LINE.then(_proxy_setting)
_DIRECT = words_of(LINE).then(lambda value, words: _proxy_setting(value, ",".join(words)))


class ProxyKeys(Section):
    http_proxy = Key(_PROXY, None, "proxy for `http` URLs", mistaken=("http",))
    https_proxy = Key(_PROXY, None, "proxy for `https` URLs", mistaken=("https",))
    all_proxy = Key(_PROXY, None, "default for both", mistaken=("url",))
    no_proxy = Key(_DIRECT, None, "names, addresses and networks to reach directly")


@parsed
def _open_port(text: str) -> str:
    from proa.machine.system import firewall  # few documents have one

    return str(firewall.parse(text))


def _storage() -> Type[Storage]:
    from proa.machine.cloudconfig.keys.storage import STORAGE

    return STORAGE


def _apps() -> Type[tuple[Declaration, ...]]:
    from proa.machine.cloudconfig.keys.apps import APPS

    return APPS


def _kubernetes() -> Type[Variables]:
    from proa.machine.cloudconfig.keys.kubernetes import KUBERNETES

    return KUBERNETES


class ProaKeys(Section):
    health_checks = Key(
        _checks, (), "checks that must pass after an update", mistaken=("health", "checks")
    )
    containers = Key(CONTAINERS, (), "containers to run")
    # Skipping an entry would stop its application.
    apps = Key(
        Deferred(_apps),
        (),
        "Compose applications to deploy",
        mistaken=("applications", "compose"),
        strict=True,
    )
    extensions = Key(_EXTENSIONS, (), "names of [system extensions](extensions.md)")
    kernel_arguments = Key(
        table(KernelArgumentKeys, _kernel_arguments),
        (),
        "[kernel arguments](booting.md#kernel-arguments) of this machine",
        mistaken=("cmdline", "kargs"),
    )
    directories = Key(DIRECTORIES, (), "directories to create")
    links = Key(LINKS, (), "links to create")
    storage = Key(Deferred(_storage), None, "partitions, RAID and encryption for data disks")
    services = Key(list_of(table(ServiceKeys, _service)), (), "services to announce in the cluster")
    update = Key(table(UpdateKeys, _variables).then(_checked), (), "more update settings")
    reboot_window = Key(table(WindowKeys, _window), (), "when the machine may reboot automatically")
    cluster = Key(table(ClusterKeys, _cluster), (), "the cluster that the machine joins")
    # A cluster cannot change its networks later, so an invalid value must not give it the defaults.
    kubernetes = Key(
        Deferred(_kubernetes),
        (),
        "run [Kubernetes](../guides/kubernetes.md) on the cluster",
        mistaken=("k8s",),
        strict=True,
    )
    proxy = Key(table(ProxyKeys, _variables), (), "the proxy for all programs")
    # Neither an empty list nor a misspelt key may open all ports.
    firewall = Key(
        list_of(_open_port),
        None,
        "the open ports; the [firewall](../guides/firewall.md) closes all others",
        bare=True,
        safe=lambda meant: meant,
    )


def _proa(keys: ProaKeys) -> Proa:
    if keys.kubernetes and not keys.cluster:
        keys.at("kubernetes").advise("needs proa.cluster, in this document or in another one")
    update = dict(keys.update)
    token = update.pop("ENROL_TOKEN", "")  # every user can read update.conf
    return Proa(**{**keys.values(), "update": tuple(update.items())}, enrol_token=token)


PROA = table(ProaKeys, _proa)
