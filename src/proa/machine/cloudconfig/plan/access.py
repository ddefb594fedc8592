"""Plan who may log in: accounts, sudo rules, SSH keys and the settings of sshd."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator

from proa.machine.cloudconfig.changes import (
    SSHD,
    SUDOERS,
    AuthorizeKeys,
    Change,
    DeleteHostKeys,
    EnsureGroup,
    EnsureUser,
    ImportKeys,
    MakeHostKey,
    PrintHostKeys,
    RemoveFile,
    RevokePassword,
    User,
    WriteFile,
    host_key_path,
)
from proa.machine.cloudconfig.config import Config
from proa.machine.cloudconfig.document import Problem
from proa.machine.cloudconfig.document.values import NAME, is_hostname, redirecting
from proa.machine.cloudconfig.keys.accounts import Unclaimed
from proa.machine.cloudconfig.keys.ssh import IMAGE_KINDS, Ssh
from proa.machine.cloudconfig.load_config import Inputs
from proa.machine.cloudconfig.plan.files import settings_file
from proa.wire.record import replace


def login_only(config: Config, problems: Iterable[Problem]) -> Config:
    """Return what the author of a rejected document needs to log in."""
    invalid = [problem.key for problem in problems if problem.level == "error"]
    users = [user for user in config.users if re.fullmatch(NAME, user.name)]
    if any(key.startswith(("user", "passwd.users")) for key in invalid):
        users = list(map(_without_privileges, users))
    return Config(
        names=replace(
            config.names,
            hostname=config.names.hostname if is_hostname(config.names.hostname) else "",
            fqdn=config.names.fqdn if is_hostname(config.names.fqdn) else "",
            hosts=None,
        ),
        default_user=config.default_user if re.fullmatch(NAME, config.default_user) else "core",
        ssh_authorized_keys=config.ssh_authorized_keys,
        ssh_import=() if "ssh_import_id" in invalid else config.ssh_import,
        users=tuple(
            replace(user, passwd=None, plain_text_passwd=None, lock_passwd=None)
            for user in users
            if user.ssh_authorized_keys or user.ssh_import
        ),
    )


def _without_privileges(user: User) -> User:
    """Return a user with only its SSH keys, and what restricts them."""
    keys = user.ssh_authorized_keys
    shell = user.shell
    expiry = user.expiredate
    return User(user.name, ssh_authorized_keys=keys, shell=shell, expiredate=expiry)


def accounts(config: Config, applied: Collection[str]) -> Iterator[Change]:
    for group in config.groups:
        yield EnsureGroup(group.name, group.gid, group.system)
    for user in config.users:
        yield EnsureUser(user.account)
    for group in config.groups:  # the users above may be members
        if group.members:
            yield EnsureGroup(group.name, members=group.members)
    yield from {p.user: p for p in config.passwords}.values()  # the last one counts
    yield from (RevokePassword(p) for p in config.unclaimed.passwords if p.identity in applied)
    rules = tuple(f"{user.name} {rule}" for user in config.users for rule in user.sudo)
    check = ("visudo", "--check", "--file=-")  # a broken file disables all of sudo
    yield from settings_file(SUDOERS, rules, applied, mode=0o440, check=check)


def authorized_keys(
    config: Config, cloud_keys: tuple[str, ...], inputs: Inputs, keep: bool
) -> Iterator[Change]:
    """Set the SSH keys of each user. Users that are no longer listed lose theirs."""
    unclaimed = Unclaimed() if inputs.copied else config.unclaimed
    revoked = inputs.metadata.revoked_keys if keep else ()
    earlier = _of_kind("keys:", inputs.remembered) if revoked or not keep else []
    if revoked:  # a rejected document leaves no record of the keys that it installs
        earlier.append(config.default_user)
    for name, keys in (dict.fromkeys(earlier, ()) | _keys_by_user(config, cloud_keys)).items():
        tolerated = unclaimed.keys if name == config.default_user or not keys else ()
        yield AuthorizeKeys(name, keys, keep, tolerated=tolerated, revoked=revoked)
    imports = {user.name: user.ssh_import for user in config.users if user.ssh_import}
    if config.ssh_import:
        names = (*imports.get(config.default_user, ()), *config.ssh_import)
        imports[config.default_user] = tuple(dict.fromkeys(names))
    earlier = [] if keep or unclaimed.imports else _of_kind("import:", inputs.remembered)
    for name, sources in (dict.fromkeys(earlier, ()) | imports).items():
        yield ImportKeys(name, sources)


def _of_kind(kind: str, applied: Iterable[str]) -> list[str]:
    return sorted(name.removeprefix(kind) for name in applied if name.startswith(kind))


def _keys_by_user(config: Config, cloud_keys: tuple[str, ...]) -> dict[str, tuple[str, ...]]:
    default = config.default_user
    sources = [(user.name, user.ssh_authorized_keys) for user in config.users]
    sources += [(default, config.ssh_authorized_keys), (default, cloud_keys)]
    if config.ssh.root_login:
        sources += [("root", config.ssh_authorized_keys), ("root", cloud_keys)]
    for user in config.users:
        if user.ssh_redirect_user:
            redirected = tuple(redirecting(key, user.name, default) for key in cloud_keys)
            sources.append((user.name, redirected))
    by_user: dict[str, tuple[str, ...]] = {}
    for name, keys in sources:
        if keys:
            by_user[name] = tuple(dict.fromkeys((*by_user.get(name, ()), *keys)))
    return by_user


def sshd(ssh: Ssh, applied: Collection[str], copied: bool) -> Iterator[Change]:
    provided = {key.kind for key in ssh.host_keys if key.private}
    delete = copied if ssh.delete_keys is None else ssh.delete_keys
    if delete:
        yield DeleteHostKeys()
    for key in ssh.host_keys:
        if key.private:
            yield WriteFile(host_key_path(key.kind), key.private.encode(), 0o600)
            if not key.public:
                yield RemoveFile(host_key_path(key.kind, ".pub"))  # it belongs to another key
        for content, end in ((key.public, ".pub"), (key.certificate, "-cert.pub")):
            if content:
                yield WriteFile(host_key_path(key.kind, end), content.encode())
    # sshd's own unit creates keys at the first boot only.
    kinds_to_make = ssh.make_keys or (IMAGE_KINDS if delete else ())
    for kind in kinds_to_make:
        if kind not in provided:
            yield MakeHostKey(kind)
    lines: list[str] = []
    if ssh.password_login is not None:
        lines.append(f"PasswordAuthentication {'yes' if ssh.password_login else 'no'}")
    kinds = sorted({*provided, *kinds_to_make} - {*IMAGE_KINDS})
    lines += [f"HostKey {host_key_path(kind)}" for kind in kinds]
    signed = [key.kind for key in ssh.host_keys if key.certificate]
    lines += [f"HostCertificate {host_key_path(kind, '-cert.pub')}" for kind in signed]
    yield from settings_file(SSHD, lines, applied)
    if ssh.print_keys:
        yield PrintHostKeys()
