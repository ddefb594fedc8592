"""The dry run of a document: show what it would change, by making the changes in a copy.

The copy has only the files that the changes read or write. The code is the same as for the real
changes, but programs are only listed, not run. Files that only some users can read may contain
secrets, so their content is shown only on request.
"""

from __future__ import annotations

import difflib
import os
import re
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from proa.machine.cloudconfig.apply import Result, added
from proa.machine.cloudconfig.apply.run import apply
from proa.machine.cloudconfig.changes import ACCOUNT_FILES, Change, fingerprint
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, root_ids
from proa.machine.cloudconfig.trial import paths_of
from proa.machine.system import CommandFailed, files
from proa.machine.system.progress import ignore
from proa.wire.record import dataclass, replace

MAX_SHOWN = 256 * 1024
"""Size in bytes of the largest file whose differences are shown."""
# These say who may do what. They are private, but contain no secrets.
_ACCESS_RULES = re.compile(r"/etc/(sudoers|ssh/sshd_config)(\.d/.+)?|.*/authorized_keys(2|\.d/.+)?")


@dataclass(frozen=True)
class Difference:
    """The ``lines`` of a unified diff, or ``why_not``: the reason why there are none."""

    path: str
    lines: tuple[str, ...] = ()
    why_not: str = ""


@dataclass(frozen=True)
class Rehearsal:
    results: tuple[Result, ...]
    differences: tuple[Difference, ...]
    programs: tuple[str, ...]


def rehearse(
    changes: Sequence[Change],
    machine: Machine,
    remembered: Mapping[str, str],
    document: str,
    *,
    secrets: bool = False,
) -> Rehearsal:
    """Make the changes in a copy of the files that they write. ``machine`` stays as it is."""
    folder = machine.root / "run"
    with tempfile.TemporaryDirectory(dir=folder if folder.is_dir() else None) as directory:
        copy = Path(directory)
        for path in dict.fromkeys(path for c in changes for path in paths_of(machine, c)):
            _copy(machine.root, copy, path)
        for path in ACCOUNT_FILES:
            _copy(machine.root, copy, path)
        programs: list[str] = []

        def note(command: Sequence[str], stdin: bytes) -> None:
            programs.append(" ".join(command))
            if command[0] == "groupadd":
                with (copy / "etc/group").open("a") as file:
                    file.write(f"{command[-1]}:x:{root_ids()[1]}:\n")
            if command[0] == "useradd":
                _pretend_user(copy, command)

        def reject_start(unit: str, seconds: float | None) -> int:
            raise CommandFailed(f"{unit} is not started in a rehearsal")

        def ask(command: Sequence[str], stdin: bytes) -> tuple[int, str]:
            # systemd does not know the units in the copy.
            return (0, "") if command[0] == "systemctl" else machine.ask(command, stdin)

        rehearsed = replace(
            machine,
            root=copy,
            run=note,
            ask=ask,
            start=reject_start,
            set_hostname=lambda name: None,
            tell=ignore,
            say=ignore,
            sleep=lambda seconds: None,
        )
        possible = (change for change in changes if change.can_rehearse)
        outcome = apply(possible, rehearsed, remembered, document=document)
        differences = _differences(machine.root, copy, secrets)
    not_rehearsed = (
        _not_rehearsed(change, remembered, document)
        for change in changes
        if not change.can_rehearse
    )
    return Rehearsal((*outcome.results, *not_rehearsed), differences, tuple(programs))


def _not_rehearsed(change: Change, remembered: Mapping[str, str], document: str) -> Result:
    earlier = remembered.get(added.identity(change, document))
    if earlier is not None and (not added.is_separate(change) or earlier == fingerprint(change)):
        return Result(change.describe(), "unchanged", "it was done for an earlier document")
    return Result(change.describe(), "done", "not rehearsed")


def _copy(source: Path, target: Path, path: str) -> None:
    if files.exists(target, path):
        return
    for folder in reversed(Path(path).parents[:-1]):
        # A link in the path makes the change fail, so the copy needs it too.
        if (link := files.target_of(source, str(folder))) is not None:
            files.link(target, str(folder), link)
            return
    if (link := files.target_of(source, path)) is not None:
        files.link(target, path, link)
        return
    try:
        file = files.read(source, path, MAX_FILE)
    except files.FileProblem:
        # A directory or a device: a change fails there, and fails in the copy too.
        files.make_directory(target, path, 0o755, *root_ids())
        return
    if file:
        files.write(target, path, file.content, file.mode, file.uid, file.gid)


def _pretend_user(copy: Path, command: Sequence[str]) -> None:
    """Add enough of a new user for the changes that come after it."""
    name = command[-1]
    home = command[command.index("--home-dir") + 1] if "--home-dir" in command else f"/home/{name}"
    uid, gid = root_ids()
    with (copy / "etc/passwd").open("a") as file:
        file.write(f"{name}:x:{uid}:{gid}::{home}:/bin/sh\n")


def _differences(machine: Path, copy: Path, secrets: bool) -> tuple[Difference, ...]:
    copies = (Path(folder, name) for folder, _, names in os.walk(copy) for name in names)
    paths = sorted(f"/{file.relative_to(copy)}" for file in copies)
    # The list of programs shows what happens to the account files.
    differences = (
        _difference(machine, copy, path, secrets) for path in paths if path not in ACCOUNT_FILES
    )
    return tuple(difference for difference in differences if difference is not None)


def _difference(machine: Path, copy: Path, path: str, secrets: bool) -> Difference | None:
    before_link = files.target_of(machine, path)
    after_link = files.target_of(copy, path)
    if after_link is not None:
        if before_link == after_link:
            return None
        return Difference(path, (f"+++ {path}", f"+(a link to {after_link})"))
    after = files.read(copy, path, MAX_FILE)
    before = None if before_link is not None else files.read(machine, path, MAX_FILE)
    if after is None or (before and before.content == after.content and before.mode == after.mode):
        return None
    private = not after.mode & 0o004 or (before and not before.mode & 0o004)
    if private and not (secrets or _ACCESS_RULES.fullmatch(path)):
        return Difference(path, why_not="it may contain secrets; add --show-secrets")
    texts = [_text(content) for content in (before.content if before else b"", after.content)]
    if None in texts:
        return Difference(path, why_not="not a text, or too large")
    old, new = ((text or "").splitlines() for text in texts)
    origin = path if before else "/dev/null"
    lines = list(difflib.unified_diff(old, new, origin, path, lineterm=""))
    if before and before.mode != after.mode:
        lines.append(f"(mode {before.mode:04o} becomes {after.mode:04o})")
    return Difference(path, tuple(lines or (f"+++ {path}", "(an empty file)")))


def _text(content: bytes) -> str | None:
    if len(content) > MAX_SHOWN:
        return None
    try:
        text = content.decode()
    except UnicodeDecodeError:
        return None
    return text if all(c.isprintable() or c in "\n\t\r" for c in text) else None
