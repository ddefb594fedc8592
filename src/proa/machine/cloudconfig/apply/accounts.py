"""Create groups and users, and set passwords and sudo rules.

Passwords are never on a command line, which every user can read, and never stored in plain text.
chpasswd gets them on its standard input and hashes them with yescrypt, Debian 13's default. It does
not use PAM, because PAM's rules for passwords are for people.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence

from proa.machine.cloudconfig.apply import Context, placing, sections
from proa.machine.cloudconfig.changes import (
    EnsureGroup,
    EnsureUser,
    Password,
    User,
    WriteFile,
    fingerprint,
)
from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, Status, database, find_account
from proa.machine.system import CommandFailed, files
from proa.machine.system.files import FileProblem
from proa.wire.record import replace

_LETTERS = "abcdefghijkmnpqrstuvwxyz23456789"
"""32 characters that are easy to tell apart."""

RANDOM_LENGTH = 20
"""Length of a random password: 100 bits."""


def ensure_group(machine: Machine, group: EnsureGroup, context: Context) -> tuple[Status, str]:
    if group.members:
        return _add_members(machine, group, context)
    entry = database(machine, "/etc/group").get(group.name)
    if entry is not None:
        differs = group.gid is not None and entry[2:3] != [str(group.gid)]
        return "unchanged", f"it keeps the ID {printable(entry[2])}" if differs else ""
    number = ("--gid", str(group.gid)) if group.gid is not None else ()
    system = ("--system",) if group.system else ()
    machine.run(("groupadd", *number, *system, "--", group.name), b"")
    return "done", ""


def _add_members(machine: Machine, change: EnsureGroup, context: Context) -> tuple[Status, str]:
    users = database(machine, "/etc/passwd")
    missing = [name for name in change.members if name not in users]
    note = f"there is no user {', '.join(missing)}" if missing else ""
    entry = database(machine, "/etc/group").get(change.name)
    if entry is None:
        raise FileProblem(f"there is no group {change.name}")
    members = entry[-1].strip().split(",")
    absent = [name for name in change.members if name in users and name not in members]
    if context.same or not absent:
        return "unchanged", note
    join = ("usermod", "--append", "--groups", change.name, "--")
    if errors := _run_all(machine, ((*join, name) for name in absent)):
        raise CommandFailed("; ".join(errors))
    return "done", note


def _run_all(machine: Machine, commands: Iterable[Sequence[str]]) -> list[str]:
    """Run each command, even if others fail. Return the errors."""
    errors = []
    for command in commands:
        try:
            machine.run(command, b"")
        except CommandFailed as error:
            errors.append(str(error))
    return errors


def ensure_user(machine: Machine, change: EnsureUser, context: Context) -> tuple[Status, str]:
    user = change.user
    exists = find_account(machine, user.name) is not None
    existing_groups = database(machine, "/etc/group")
    notes = []
    errors = []
    if user.create_groups and not (exists and context.same):
        group_names = dict.fromkeys((*user.groups, user.primary_group))
        new = [group for group in group_names if group and group not in existing_groups]
        errors = _run_all(machine, (("groupadd", "--", group) for group in new))
        existing_groups = database(machine, "/etc/group")
        notes = [f"created the group {group}" for group in new if group in existing_groups]
    groups = [group for group in user.groups if group in existing_groups]
    if missing := [group for group in user.groups if group not in existing_groups]:
        notes.append(f"there is no group {', '.join(missing)}")
    if exists and context.same:
        return "unchanged", "; ".join(notes)
    if not exists:
        _create_user(machine, user, groups, context)
    changed = _set_password(machine, user) or not exists
    if exists:
        if staying := _ignored_properties(machine, user):
            notes.append(f"the user exists already and keeps its {', '.join(staying)}")
        if absent := [
            g for g in groups if user.name not in existing_groups[g][-1].strip().split(",")
        ]:
            machine.run(("usermod", "--append", "--groups", ",".join(absent), "--", user.name), b"")
            changed = True
        if user.expiredate:  # an invalid date has created the user without one
            machine.run(("usermod", "--expiredate", user.expiredate, "--", user.name), b"")
            changed = True
    return "failed" if errors else "done" if changed else "unchanged", "; ".join((*errors, *notes))


def _create_user(machine: Machine, user: User, groups: Sequence[str], context: Context) -> None:
    # useradd fails if a group has the user's name. Use that group only if the document names it.
    has_group = user.name in groups or f"group:{user.name}" in context.record
    if has_group and not (user.primary_group or user.no_user_group):
        user = replace(user, primary_group=user.name)
    # useradd adds lines to these files, which the document may still replace.
    ranges = ("/etc/subuid", "/etc/subgid")
    untouched = [path for path in ranges if placing.is_untouched(machine, path, context)]
    machine.run(_useradd(user, groups), b"")
    for path in untouched:
        placing.mark_untouched(machine, path, context)


def _ignored_properties(machine: Machine, user: User) -> list[str]:
    """Return the properties that differ from the document: they are only set for new users."""
    entry = database(machine, "/etc/passwd")[user.name]
    columns = {"uid": 2, "gecos": 4, "homedir": 5, "shell": 6}
    requested = {name: str(value) for name in columns if (value := getattr(user, name)) is not None}
    return [name for name, value in requested.items() if entry[columns[name]] != value]


def _set_password(machine: Machine, user: User) -> bool:
    """Set or lock the user's password. Return whether that changed anything."""
    current = _password_field(machine, user.name)
    if user.plain_text_passwd is not None:
        _chpasswd(machine, user.name, user.plain_text_passwd, hashed=False)
        if user.lock_passwd:
            machine.run(("usermod", "--lock", "--", user.name), b"")
        return True
    if user.passwd is not None:
        password = user.passwd
        if user.lock_passwd and not password.startswith(("!", "*")):
            password = f"!{password}"
        if current == password:
            return False
        _chpasswd(machine, user.name, password, hashed=True)
        return True
    # The document has no password, so only an existing one can be locked or unlocked.
    if user.lock_passwd and current and not current.startswith(("!", "*")):
        machine.run(("usermod", "--lock", "--", user.name), b"")
        return True
    if user.lock_passwd is False and current.startswith("!$"):
        machine.run(("usermod", "--unlock", "--", user.name), b"")
        return True
    return False


def set_password(machine: Machine, password: Password, context: Context) -> tuple[Status, str]:
    user = password.user
    if find_account(machine, user) is None:
        raise FileProblem(f"there is no user {user}")
    if context.same:
        return "unchanged", ""
    changed = True
    if password.kind == "random":
        secret = "".join(_LETTERS[byte & 31] for byte in os.urandom(RANDOM_LENGTH))
        _chpasswd(machine, user, secret, hashed=False)
        # As with cloud-init, the password is only printed on the console. If that fails, the next
        # boot sets another one.
        machine.tell(f"Set the following 'random' passwords\n{user}:{secret}\n")
    elif password.kind == "text":
        _chpasswd(machine, user, password.text, hashed=False)
    elif _password_field(machine, user) != password.text:
        _chpasswd(machine, user, password.text, hashed=True)
    else:
        changed = False
    if password.expire and (changed or not _is_expired(machine, user)):
        machine.run(("passwd", "--quiet", "--expire", "--", user), b"")
        changed = True
    return ("done" if changed else "unchanged"), ""


def revoke_password(machine: Machine, password: Password, context: Context) -> tuple[Status, str]:
    user = password.user
    old = context.record.get(password.identity, "")
    current = _password_field(machine, user)
    if not current.startswith("$") or old != fingerprint(password, like=old):
        return "unchanged", ""
    if not (password.expire and _is_expired(machine, user)):  # the owner may log in with it
        return "kept", f"it may be in use; if it is not, run: sudo passwd --lock {user}"
    _chpasswd(machine, user, "*", hashed=True)
    context.record[f"{password.identity}:corrected"] = f"{old} revoked"
    return "done", ""


def _is_expired(machine: Machine, user: str) -> bool:
    """Return whether the user has to choose a new password: its date is 0 (shadow(5))."""
    return database(machine, "/etc/shadow").get(user, [])[2:3] == ["0"]


def _chpasswd(machine: Machine, user: str, password: str, *, hashed: bool) -> None:
    options = ("--encrypted",) if hashed else ("--crypt-method", "YESCRYPT")
    machine.run(("chpasswd", *options), f"{user}:{password}\n".encode())


def _password_field(machine: Machine, user: str) -> str:
    return database(machine, "/etc/shadow").get(user, ["", ""])[1]


def _useradd(user: User, groups: Sequence[str]) -> tuple[str, ...]:
    command = ["useradd", "--password", "*"]  # allows SSH keys, but no password
    options = {
        "--comment": user.gecos,
        "--home-dir": user.homedir,
        "--gid": user.primary_group,
        "--groups": ",".join(groups),
        "--shell": user.shell or "/bin/bash",  # as on CoreOS
        "--uid": None if user.uid is None else str(user.uid),
        "--expiredate": user.expiredate,
        "--inactive": None if user.inactive is None else str(user.inactive),
    }
    for option, value in options.items():
        if value:
            command += [option, value]
    command.append("--no-create-home" if user.no_create_home else "--create-home")
    command += ["--no-user-group"] if user.no_user_group else []
    command += ["--system"] if user.system else []
    command += ["--no-log-init"] if user.no_log_init else []
    return (*command, "--", user.name)


# sudo.


def write_sudo_rules(machine: Machine, change: WriteFile, context: Context) -> tuple[Status, str]:
    """Write the rules that visudo accepts, and report the others."""

    def is_valid(content: bytes) -> bool:
        try:
            machine.run(change.check, content)
        except CommandFailed:
            return False
        return True

    link = files.is_link(machine.root, change.path)
    file = None if link else files.read(machine.root, change.path, MAX_FILE)
    if (file and sections.without(file.content) == change.content) or is_valid(change.content):
        return placing.write_file(machine, change, context)
    head, *rules = change.content.decode().splitlines(keepends=True)
    machine.run(change.check, head.encode())  # if visudo itself fails, the old rules stay
    kept: list[str] = []
    notes = []
    for rule in rules:
        if is_valid(rule.encode()):
            kept.append(rule)
        else:
            kept, note = _without_rule(kept, rule)
            notes.append(note)
    change = replace(change, content="".join((head, *kept)).encode())
    status, note = placing.write_file(machine, change, context)
    return (status, note) if status == "kept" or not notes else ("failed", "; ".join(notes))


def _without_rule(earlier: list[str], invalid: str) -> tuple[list[str], str]:
    """Return the rules that are safe without an invalid one after them, and a note.

    The last rule that matches counts, so it may have restricted the user's earlier rules.
    """
    user, _, text = invalid.strip().partition(" ")
    note = f'the rule "{printable(text, 100)}" of {user} is invalid'
    only_grants = "NOPASSWD" in text and not re.search(r"!|\bPASSWD|NOEXEC|NOSETENV", text)
    lost = [] if only_grants else [rule for rule in earlier if rule.startswith(f"{user} ")]
    kept = [rule for rule in earlier if rule not in lost]
    if "!" in "".join((*lost, text)):  # it also restricts what the user's groups may do
        denial = f"{user} ALL=(ALL:ALL) !ALL\n"
        return [*kept, denial], f"{note}, so only later rules let {user} use sudo"
    return kept, f"{note} and ignored" + (f", as are the earlier rules of {user}" if lost else "")
