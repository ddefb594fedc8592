"""Plan the ``coreos`` section: units and the settings of services.

The files and their order are those of coreos-cloudinit, with these differences:

* ``etcd`` and ``etcd2`` both set up etcd 3.5, ``etcd.service``. ``etcd2.service`` is an alias.
* A new update group or server needs no restart, because the updater does not stay in memory.
* There is no locksmithd.service, but ``system/etcd_settings.py`` reads its drop-in.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from proa.machine.cloudconfig.changes import (
    ENVIRONMENT,
    UPDATE_CONF,
    Change,
    CommandUnit,
    CommandUnits,
    EnableUnit,
    MaskUnit,
    SetVariables,
    Stage,
    WriteFile,
)
from proa.machine.cloudconfig.config import Config
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.keys.units import LOCKSMITHD, OTHER_NAMES, Unit
from proa.machine.system.unitfile import (
    CLOUD_CONFIG_DROP_IN,
    Variables,
    environment_drop_in,
)
from proa.wire.record import replace

_OPTIONAL = (
    *("fleet.service", "fleet.socket", "flanneld.service", "early-docker.service", "sshd.socket"),
    *("etcd-member.service", "coreos-metadata.service", "ntpd.service", "iscsid.service"),
    LOCKSMITHD,
)
"""Units of CoreOS whose commands are skipped unless the machine has them."""


def service_files(config: Config, metadata: Metadata) -> Iterator[Change]:
    if config.oem.id:
        yield WriteFile("/etc/oem-release", config.oem.release.encode())
    window = config.proa.reboot_window or tuple(
        pair for pair in config.locksmith if pair[0].startswith("REBOOT_WINDOW")
    )
    if settings := dict((*config.update, *window, *config.proa.update)):
        yield SetVariables(UPDATE_CONF, tuple(sorted(settings.items())))
    if config.flannel:
        content = "\n".join(f"{name}={value}" for name, value in config.flannel)
        yield WriteFile("/run/flannel/options.env", content.encode(), _mode(config.flannel))
    if ENVIRONMENT not in {file.path for file in config.write_files} - config.ignition_paths:
        names = ("private_ipv4", "private_ipv6", "public_ipv4", "public_ipv6")
        pairs = ((f"COREOS_{name.upper()}", metadata.addresses.get(name, "")) for name in names)
        if variables := tuple(pair for pair in pairs if _is_address(pair[1])):
            yield SetVariables(ENVIRONMENT, variables)
    for check in config.proa.health_checks:
        yield WriteFile(f"/etc/proa/health.d/{check.name}", check.script.encode(), 0o755)


def _is_address(text: str) -> bool:
    if not text or "%" in text:
        return False
    from ipaddress import ip_address  # a boot without a cloud does not need it

    try:
        ip_address(text)
    except ValueError:
        return False
    return True


def _mode(variables: Variables) -> int:
    return 0o600 if any(name.endswith("_PASSWORD") for name, _ in variables) else 0o644


def _service_changes(config: Config) -> Iterator[Change]:
    """Return the changes between the document's own units and the reload of systemd."""
    if config.etcd.variables:
        from proa.machine.system import etcd_settings  # not for most documents

        content = etcd_settings.drop_in(config.etcd.variables, config.etcd.directories)
        yield MaskUnit("/run/systemd/system/etcd.service", mask=False)
        yield WriteFile(CLOUD_CONFIG_DROP_IN.format("etcd.service"), content)
    if config.fleet and _brings_unit(config, "fleet.service"):
        yield MaskUnit("/run/systemd/system/fleet.service", mask=False)
        yield _drop_in("fleet.service", config.fleet)
    if config.locksmith:
        yield _drop_in(LOCKSMITHD, config.locksmith)


def _drop_in(unit: str, variables: Variables) -> WriteFile:
    path = CLOUD_CONFIG_DROP_IN.format(unit)
    return WriteFile(path, environment_drop_in(variables), _mode(variables))


def _brings_unit(config: Config, name: str) -> bool:
    as_file = any(file.path.endswith(f"/{name}") for file in config.write_files)
    return as_file or any(unit.name == name and unit.content for unit in config.units)


def unit_changes(config: Config) -> Iterator[Change]:
    units = tuple(_with_our_name(unit) for unit in _with_distinct_drop_ins(config.units))
    downloads = config.ignition_paths & {file.path for file in config.write_files if file.source}
    for unit in units:
        folder = f"{'/run' if unit.runtime else '/etc'}/systemd"
        path = f"{folder}/{'network' if unit.for_networkd else 'system'}/{unit.name}"
        if unit.mask and not unit.for_networkd:
            yield MaskUnit(path)
        elif unit.content is not None:
            yield WriteFile(path, unit.content.encode())
        elif (unit.runtime or unit.unmask) and not unit.for_networkd:
            yield MaskUnit(path, mask=False)
        for drop_in in unit.drop_ins:
            yield WriteFile(f"{path}.d/{drop_in.name}", drop_in.content.encode())
        if unit.enable and not (unit.mask or unit.for_networkd):
            yield EnableUnit(unit.name, unit.runtime, "network" if path in downloads else "local")
        if unit.disable:
            yield EnableUnit(unit.name, enable=False)
    yield from _service_changes(config)
    commands = tuple(
        CommandUnit(unit.name, unit.command, if_there=unit.name in _OPTIONAL)
        for unit in units
        if unit.command and not unit.for_networkd
    )
    yield from commands if len(commands) < 2 else (CommandUnits(commands),)
    for unit in units:
        if unit.at_boot and not unit.mask and unit.disable:
            yield CommandUnit(unit.name, "stop", once=True)
        if unit.at_boot and not unit.mask and unit.enable:  # it may need a downloaded file
            when: Stage = "network" if downloads else "local"
            yield CommandUnit(unit.name, "start", when, once=True)


def _with_our_name(unit: Unit) -> Unit:
    """Return a unit of CoreOS under its name on Proa, unless the document has its own."""
    name = OTHER_NAMES.get(unit.name, unit.name)
    return unit if unit.content is not None else replace(unit, name=name)


def _with_distinct_drop_ins(units: Iterable[Unit]) -> Iterator[Unit]:
    """Rename each drop-in that would replace one for another name of the same unit."""
    first_user: dict[tuple[str, str], str] = {}
    for unit in units:
        real = "ssh.service" if unit.name == "sshd.service" else _with_our_name(unit).name
        drop_ins = []
        for drop_in in unit.drop_ins:
            name = drop_in.name
            if first_user.setdefault((real, name), unit.name) != unit.name:
                name = f"{name.removesuffix('.conf')}_{unit.name}.conf"  # sorts after the first
            drop_ins.append(replace(drop_in, name=name))
        yield replace(unit, drop_ins=tuple(drop_ins))
