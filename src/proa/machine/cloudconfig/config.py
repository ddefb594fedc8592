"""Read a cloud-config: a typed and checked :class:`Config`, and each problem with its line.

The keys are those of coreos-cloudinit and cloud-init (docs/reference/cloud-config-keys.md). The
modules in ``keys/`` read them.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import TYPE_CHECKING

from proa.machine.cloudconfig.changes import MountLine, Password, User, WriteFile
from proa.machine.cloudconfig.document import Problem, printable
from proa.machine.cloudconfig.document.assemble import Script
from proa.machine.cloudconfig.document.parse import Node, Text, canonical
from proa.machine.cloudconfig.document.reader import Problems, Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, look_up
from proa.machine.cloudconfig.document.types import accepts, keys_of
from proa.machine.cloudconfig.keys import services
from proa.machine.cloudconfig.keys.accounts import (
    AccountKeys,
    Group,
    Unclaimed,
    check_owners,
    check_sudo,
    merged,
)
from proa.machine.cloudconfig.keys.etcd import ETCD, ETCD2, Etcd, combined
from proa.machine.cloudconfig.keys.names import NameKeys, Names, check_files, read_names
from proa.machine.cloudconfig.keys.passwords import passwords
from proa.machine.cloudconfig.keys.proa import PROA, Proa
from proa.machine.cloudconfig.keys.ssh import Ssh, SshKeys, read_ssh
from proa.machine.cloudconfig.keys.units import UNITS, Unit
from proa.machine.cloudconfig.keys.users import CORE
from proa.machine.cloudconfig.keys.write_files import FILES, translated_paths
from proa.machine.system.unitfile import Variables
from proa.wire.record import dataclass, field, replace

if TYPE_CHECKING:
    from proa.machine.cloudconfig.keys.system import System


@dataclass(frozen=True)
class Config:
    """The content of a cloud-config."""

    names: Names = field(default_factory=Names)
    default_user: str = CORE
    """The user who gets the top-level SSH keys and the cloud's. ``users`` lists it unless it is
    core."""
    ssh_authorized_keys: tuple[str, ...] = field(default=(), repr=False)
    ssh_import: tuple[str, ...] = field(default=(), repr=False)
    ssh: Ssh = field(default_factory=Ssh)
    groups: tuple[Group, ...] = ()
    users: tuple[User, ...] = ()
    passwords: tuple[Password, ...] = ()
    unclaimed: Unclaimed = field(default_factory=Unclaimed)
    write_files: tuple[WriteFile, ...] = ()
    ignition_paths: frozenset[str] = frozenset()
    """Of the files that come from Ignition. Units wait for these, and /etc/environment among them
    still gets the cloud's addresses."""
    update: Variables = ()
    units: tuple[Unit, ...] = ()
    oem: services.Oem = field(default_factory=services.Oem)
    etcd: Etcd = field(default_factory=Etcd)
    locksmith: Variables = field(default=(), repr=False)
    fleet: Variables = field(default=(), repr=False)
    flannel: Variables = field(default=(), repr=False)
    proa: Proa = field(default_factory=Proa)
    extensions: tuple[str, ...] = ()
    """The system extensions that ``packages``, ``proa.extensions`` and mounts need."""
    nfs_units: tuple[str, ...] = ()
    system: System | None = None


class CoreosKeys(Section):
    units = Key(UNITS, (), "systemd units")
    oem = Key(services.OEM, services.Oem(), "the vendor of the image")
    fleet = Key(services.FLEET, (), "written only if the document contains a `fleet.service`")
    flannel = Key(services.FLANNEL, (), "options for a `flanneld` that you run in a container")
    # Strict: the machine could use another server, reboot at any time or form a separate cluster.
    update = Key(services.UPDATE, (), "where updates come from, and reboots", strict=True)
    locksmith = Key(services.LOCKSMITH, (), "the reboot window, and how to reach etcd", strict=True)
    etcd = Key(ETCD, Etcd(), "options of etcd 0.4, for etcd 3.5", strict=True)
    etcd2 = Key(ETCD2, Etcd(), "options of etcd 2, for etcd 3.5; they take precedence", strict=True)
    write_files = Ignored("it belongs on the top level, not under coreos")


def _must_be_mapping(value: Value) -> Value:
    """Reject the document if a value with strict keys in it cannot be read at all."""
    has_entries = Value(value.problems, value.node, value.key, strict=True).entries()
    return value if has_entries else Value(value.problems, None, value.key)


_COREOS = accepts(keys_of(CoreosKeys))(lambda value: CoreosKeys(_must_be_mapping(value)))


class TopKeys(SshKeys, AccountKeys, NameKeys):
    write_files = Key(FILES, (), "files to write")
    coreos = Key(_COREOS, None, "updates, units, etcd and more")
    proa = Key(PROA, Proa(), "[settings that only Proa has](proa-section.md)", strict=True)


def read(
    root: Node | None, scripts: Iterable[Script] = (), earlier: Iterable[Problem] = ()
) -> tuple[Config, tuple[Problem, ...]]:
    """Return the config and its problems. If one of them is an error, the config must not be used.

    The ``scripts`` beside the document are checked for programs that Proa lacks. The ``earlier``
    problems are those of a translation.
    """
    problems = Problems(strict_translations=True)
    problems.problems += earlier
    config = _with_nfs(_document(_must_be_mapping(Value(problems, root))))
    for script in scripts:
        at = Value(problems, Text("", 0, 0), f"the script {printable(script.name)}")
        problems.survey.script(at.advise, script.content.decode(errors="replace"))
    for name in config.extensions:
        problems.survey.extension(name)
    for user in config.users:
        problems.survey.user(user.name)
    for _, setting in (*config.etcd.variables, *config.locksmith, *config.fleet, *config.flannel):
        problems.survey.reads(setting)
    problems.survey.finish()
    return config, problems.sorted_problems()


def _with_nfs(config: Config) -> Config:
    """Add the extension that mounts of the type nfs need."""
    contents = {unit.name: (unit.content or "").encode() for unit in config.units if not unit.mask}
    for file in config.write_files:
        if file.path.startswith(("/etc/systemd/system/", "/run/systemd/system/")):
            contents[file.path.rpartition("/")[2]] = file.content
    units = tuple(
        name
        for name, content in contents.items()
        if name.endswith(".mount") and re.search(rb"(?m)^[ \t]*Type[ \t]*=[ \t]*nfs4?\b", content)
    )
    disks = config.system.disks.changes() if config.system else ()
    if units or any(isinstance(change, MountLine) and change.is_nfs for change in disks):
        return replace(config, extensions=(*config.extensions, "nfs"), nfs_units=units)
    return config


def _document(root: Value) -> Config:
    if all(canonical(word.text) in TopKeys.spellings for word, _ in root.entries()):
        return _config(TopKeys(root))
    # Not at the top: many documents need none of these modules.
    from proa.machine.cloudconfig.keys.disks import check_with
    from proa.machine.cloudconfig.keys.system import SystemKeys, read_system

    entries = look_up(root, TopKeys, SystemKeys)
    config = _config(TopKeys(root, entries))
    keys = SystemKeys(root, entries)
    if config.proa.storage:
        check_with(config.proa.storage, keys)
    system = read_system(keys) if any(name in keys for name in keys.rows) else None
    return replace(config, system=system, extensions=(*config.extensions, *keys.packages))


def _check_etcd_ports(top: TopKeys, coreos: CoreosKeys) -> None:
    """Warn if the firewall does not treat the ports of etcd as the author may expect."""
    from proa.machine.system import firewall  # few documents have one

    rules = [firewall.parse(text) for text in top.proa.firewall or ()]
    if top.proa.cluster:
        for rule in rules:
            if rule.protocol == "tcp" and 2379 <= rule.first <= rule.last <= 2380:
                reason = "a cluster's ports are always open, and need its certificates"
                top.at("proa").warn(f'proa.firewall: "{rule}" has no effect: {reason}')
    elif not any(rule.covers(2380) for rule in rules):
        for name in ("etcd", "etcd2"):
            example = '"2379-2380 from 10.0.0.0/8"'
            coreos.at(name).advise(f"needs its ports in proa.firewall, such as {example}")


def _config(top: TopKeys) -> Config:
    coreos = top.coreos or CoreosKeys(top.at("coreos"))
    names = read_names(top)
    users = merged((top.user, *top.users) if top.user else top.users)
    default_user = top.user.name if top.user else CORE
    check_owners(top.at("write_files"), top.write_files, users)
    check_files(top.at("write_files"), top.write_files, names)
    if top.proa.cluster:
        for name in ("etcd", "etcd2"):
            coreos.at(name).reject("cannot be combined with proa.cluster, which sets up etcd")
    if top.proa.firewall is not None:
        _check_etcd_ports(top, coreos)
    from_list, own = passwords(top.chpasswd, default_user, top.at("password"))
    for password in from_list:
        top.whole.problems.survey.account(top.at("chpasswd").advise, password.user)
    check_sudo(
        top.at("users" if top.users else "user"), users, {p.user for p in (*from_list, *own)}
    )
    has_keys, has_imports, has_password = map(
        top.reaches_default_user, ("ssh_authorized_keys", "ssh_import_id", "password")
    )
    return Config(
        names=names,
        default_user=default_user,
        ssh_authorized_keys=top.ssh_authorized_keys if has_keys else (),
        ssh_import=top.ssh_import_id if has_imports else (),
        ssh=read_ssh(top),
        groups=top.groups,
        users=users,
        passwords=(*from_list, *own) if has_password else from_list,
        unclaimed=Unclaimed(
            keys=() if has_keys else top.ssh_authorized_keys,
            imports=() if has_imports else top.ssh_import_id,
            passwords=() if has_password else own,
        ),
        write_files=top.write_files,
        ignition_paths=translated_paths(top.at("write_files")),
        update=coreos.update,
        units=coreos.units,
        oem=coreos.oem,
        etcd=combined(coreos.at("etcd"), coreos.etcd, coreos.etcd2),
        locksmith=coreos.locksmith,
        fleet=coreos.fleet,
        flannel=coreos.flannel,
        proa=top.proa,
        extensions=top.proa.extensions,
    )
