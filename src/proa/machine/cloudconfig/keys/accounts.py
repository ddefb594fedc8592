"""The top-level keys for users, groups and passwords."""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

from proa.machine.cloudconfig.changes import Password, User, WriteFile
from proa.machine.cloudconfig.document.parse import Items, Table, Text, canonical
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Key, Section
from proa.machine.cloudconfig.document.types import (
    FLAG,
    TEXT,
    accepts,
    keys_of,
    list_of,
    mapping_of,
    number,
    words_of,
)
from proa.machine.cloudconfig.keys.logins import ACCOUNT, IMPORT_IDS, SSH_KEYS
from proa.machine.cloudconfig.keys.passwords import CHPASSWD
from proa.machine.cloudconfig.keys.users import CORE, CORE_ID, DEFAULT_USER, MAX_ID, USERS
from proa.wire.record import dataclass, field, fields, replace

_COREOS_ID = 500
"""The ID of core on CoreOS and Flatcar. Ignition 2.0 has no other way to name an owner."""


@dataclass(frozen=True)
class Group:
    name: str
    members: tuple[str, ...] = ()
    gid: int | None = None
    system: bool = False


@dataclass(frozen=True)
class Unclaimed:
    """What is meant for a default user without a valid name. Nobody gets it.

    Keys that earlier boots have installed stay, because the owner may have no others.
    """

    keys: tuple[str, ...] = field(default=(), repr=False)
    imports: tuple[str, ...] = field(default=(), repr=False)
    passwords: tuple[Password, ...] = ()


def merged[Named: User | Group](entries: Iterable[Named]) -> tuple[Named, ...]:
    """Return one user or group per name. Later entries add what the first one lacks."""
    by_name: dict[str, Named] = {}
    for entry in entries:
        first = by_name.setdefault(entry.name, entry)
        values: dict[str, Any] = {}
        for part in fields(entry):
            now = getattr(first, part.name)
            later = getattr(entry, part.name)
            if isinstance(now, tuple):
                values[part.name] = tuple(dict.fromkeys((*now, *later)))
            elif now == part.default:
                values[part.name] = later
        by_name[entry.name] = replace(first, **values)
    return tuple(by_name.values())


_NAMES = words_of(ACCOUNT)


class GroupKeys(Section):
    members = Key(_NAMES, (), "users in the group")
    gid = Key(number(0, MAX_ID), None, "group ID")
    system = Key(FLAG, False, "creates a system group")


@accepts(_NAMES, keys_of(GroupKeys))
def _settings(value: Value) -> dict[str, Any]:
    if isinstance(value.node, Table):
        return GroupKeys(value).values()
    return {"members": _NAMES.read(value)}


_BY_NAME = mapping_of(ACCOUNT, _settings)


@accepts(_BY_NAME, TEXT)
def _some_groups(value: Value) -> list[Group]:
    if isinstance(value.node, Text):
        return [Group(name) for name in _NAMES.read(value) or ()]
    return [Group(name, **settings) for name, settings in _BY_NAME.read(value) or ()]


@list_of(_some_groups, single=True).then
def _groups(value: Value, items: tuple[list[Group], ...]) -> tuple[Group, ...]:
    groups = merged(group for item in items for group in item)
    for group in groups:
        if group.gid == CORE_ID and group.name != CORE:
            value.advise(
                f"cannot create {group.name}: {CORE} has the ID {CORE_ID}; use another one"
            )
            reason = f"{group.name} is not created, and {CORE_ID} is the ID of {CORE}"
            for account in (group.name, CORE_ID):
                value.problems.survey.uncreated(f"%{account}", reason, "give it another ID")
        for member in group.members:
            value.problems.survey.account(value.advise, member)
        if group.name == "wheel" and group.members:  # meant as the group of administrators
            value.problems.survey.member(value.advise, group.name)
        else:
            value.problems.survey.group(group.name)
    return groups


class AccountKeys(Section):
    user = Key(
        DEFAULT_USER,
        None,
        "replaces `core` as the default user, with the same groups and shell",
        mistaken=("username", "default_user"),
    )
    ssh_authorized_keys = Key(SSH_KEYS, (), "public SSH keys of the default user")
    ssh_import_id = Key(IMPORT_IDS, (), "more SSH keys, from `gh:name` or `lp:name`")
    password = Key(TEXT, "", "password of the default user; ignored if `chpasswd` contains users")
    users = Key(USERS, (), "users or their names; `default` and `core` are the user in the image")
    groups = Key(_groups, (), "names of groups, or `NAME: members`; existing members stay")
    chpasswd = Key(CHPASSWD, None, "passwords of existing users")

    def reaches_default_user(self, name: str) -> bool:
        """Return whether a key applies. core must not get what was meant for another user."""
        # A mere suspicion is no reason to withhold SSH keys, which would lock the author out.
        wrong = self.at("user").rejected or (name == "password" and self._may_mean_another_user())
        if wrong:
            self.at(name).advise(f'is ignored: it is not meant for {CORE}; set "user: NAME"')
        elif name == "password" and (wrong := self._omits_default_user()):
            instead = 'add it, or set "passwd" for one of the users'
            self.at(name).advise(f'is ignored: users does not list "default"; {instead}')
        return not wrong

    def _omits_default_user(self) -> bool:
        """Return whether the part with the password has other users instead, as for cloud-init."""
        users = self.at("users").node
        password = self.at("password").node
        if self.user or not (users and password and users.place == password.place):
            return False
        entries = users.items if isinstance(users, Items) else (users,)
        if isinstance(users, Table):
            entries = tuple(key for key, _ in users.entries)
        text = " ".join(entry.text for entry in entries if isinstance(entry, Text))
        names = {*text.replace(",", " ").split(), *(user.name for user in self.users)}
        return bool(names) and names.isdisjoint(("default", CORE))

    def _may_mean_another_user(self) -> bool:
        node = self.whole.node
        for name in ("system_info", "default_user", "name"):
            entries = node.entries if isinstance(node, Table) else ()
            node = next((value for key, value in entries if canonical(key.text) == name), None)
        # A name in the cloud's vendor-data says nothing about what the owner meant.
        place = password.place if (password := self.at("password").node) else None
        is_named = isinstance(node, Text) and node.text != CORE and node.place == place
        unfilled = isinstance(self.at("user").node, Text)
        return self.user is None and (is_named or unfilled or self.is_wrong("user"))


def check_owners(value: Value, files: Iterable[WriteFile], users: Iterable[User]) -> None:
    """Warn about files of users that only other systems have, or that do not get their ID."""
    _note_wrong_ids(value, users)
    owners = dict.fromkeys(file.owner or "" for file in files)
    for owner in owners:
        value.problems.survey.account(value.advise, owner.partition(":")[0])
    if f"{_COREOS_ID}:{_COREOS_ID}" in owners and all(user.uid != _COREOS_ID for user in users):
        reason = f"has the owner {_COREOS_ID}, but {CORE} has the ID {CORE_ID} on Proa"
        value.advise(f"{reason}; use the name {CORE}")


def _note_wrong_ids(value: Value, users: Iterable[User]) -> None:
    survey = value.problems.survey
    existing = {"root": 0, CORE: CORE_ID}
    taken = {uid: name for name, uid in existing.items()}
    for user in users:
        if user.uid is None or user.uid == existing.get(user.name):
            continue
        if user.name in existing:
            reason = f"{user.name} keeps the ID {existing[user.name]}"
            if user.uid not in taken:
                survey.uncreated(f"~{user.uid}", reason, f"use the name {user.name}")
        elif (other := taken.setdefault(user.uid, user.name)) != user.name:
            reason = f"{user.name} is not created, and {user.uid} is the ID of {other}"
            for account in filter(None, (user.name, user.uid)):  # 0 is the default owner
                survey.uncreated(f"~{account}", reason, f"give {user.name} another ID, and use it")


def check_sudo(value: Value, users: Iterable[User], with_password: Collection[str]) -> None:
    """Warn about rules that ask a member of sudo for a password that it does not have."""
    for user in users:
        is_member = user.name == CORE or "sudo" in (*user.groups, user.primary_group)
        if not is_member or user.passwd or user.plain_text_passwd or user.name in with_password:
            continue
        for rule in reversed(user.sudo):  # the last one that matches counts
            if rule.replace(" ", "").endswith("NOPASSWD:ALL"):
                break
            if "NOPASSWD" not in rule and "!" not in rule:
                reason = f"overrides the group sudo, and {user.name} has no password to give"
                value.advise(f"has a sudo rule for {user.name} that {reason}; add NOPASSWD:")
                break
