"""Our sections of each user's authorized_keys."""

from __future__ import annotations

from proa.machine.cloudconfig.apply import Context
from proa.machine.cloudconfig.apply.placing import split_at, with_section
from proa.machine.cloudconfig.changes import AuthorizeKeys, ImportKeys
from proa.machine.cloudconfig.document.values import keys_in, shown_url
from proa.machine.cloudconfig.machine import MAX_FILE, Account, Machine, Status, find_account
from proa.machine.system import FetchError, files
from proa.machine.system.files import FileProblem

# One section is for the keys in the document, another for imported keys.
_DOCUMENT = (
    "# proa cloud-config: begin (written at boot; put your own keys outside)",
    "# proa cloud-config: end",
)
_NAMED = (
    "# proa cloud-config: begin of the keys {} (put your own keys outside)",
    "# proa cloud-config: end of the keys {}",
)
_IMPORTED = (
    "# proa cloud-config: begin of imported keys (put your own keys outside)",
    "# proa cloud-config: end of imported keys",
)
Part = tuple[str, str]

MAX_IMPORTED = 100
"""Largest number of keys from one source."""


def authorize(machine: Machine, change: AuthorizeKeys, context: Context) -> tuple[Status, str]:
    begin, end = _NAMED if change.part else _DOCUMENT
    part = (begin.format(change.part), end.format(change.part))
    if change.revoked and change.identity in context.record:
        context.record[change.identity] = ""  # the cloud may allow them again
    return _write_keys(machine, change, part, context.same)


def import_keys(machine: Machine, change: ImportKeys, context: Context) -> tuple[Status, str]:
    """Download the keys of each source once. Later keys need a changed document.

    If a source fails, the keys of the others and the earlier ones stay.
    """
    account = find_account(machine, change.user)
    path = f"{account.home}/.ssh/authorized_keys" if account else ""
    if context.same and path and files.exists(machine.root, path):  # or else it is written again
        return "unchanged", ""
    keys: list[str] = []
    missing: list[FetchError] = []
    for source in change.sources:
        place = shown_url(source)
        try:
            published = published_keys(machine.fetch(_address(source), {}))
        except FetchError as error:
            missing.append(FetchError(str(error), place=place, temporary=error.temporary))
            continue
        if not published:
            missing.append(FetchError("it has no SSH keys", place=place, temporary=False))
        keys += published
    imported = AuthorizeKeys(change.user, tuple(keys), change.keep or bool(missing))
    status, note = _write_keys(machine, imported, _IMPORTED, False)
    if missing:
        temporary = all(failure.temporary for failure in missing)
        raise FetchError("; ".join(map(str, missing)), temporary=temporary)
    return status, note


def _address(source: str) -> str:
    """Return the URL that ssh-import-id(1) and coreos-cloudinit use."""
    site, _, name = source.partition(":")
    if site == "gh":
        return f"https://api.github.com/users/{name}/keys"
    if site == "lp":
        return f"https://launchpad.net/~{name}/+sshkeys"
    return source


def published_keys(data: bytes) -> tuple[str, ...]:
    """Return keys from lines, or from GitHub's list of ``{"key": …}``.

    Everything else is ignored, because a response must not add options or other lines to the file.
    """
    text = data.decode("utf-8", "replace").strip()
    if text.startswith("["):
        import json  # not every boot imports keys

        try:
            entries = json.loads(text)
        except (ValueError, RecursionError):
            return ()
        values = [entry.get("key") for entry in entries if isinstance(entry, dict)]
        text = "\n".join(key for key in values if isinstance(key, str))
    bare = (key for key in keys_in(text)[0] if key.startswith(("ssh-", "ecdsa-", "sk-")))
    return tuple(dict.fromkeys(bare))[:MAX_IMPORTED]


def _write_keys(
    machine: Machine, change: AuthorizeKeys, part: Part, same: bool
) -> tuple[Status, str]:
    user = change.user
    keys = change.keys
    account = find_account(machine, user)
    if account is None:
        if not keys:
            return "unchanged", ""
        raise FileProblem(f"there is no user {user}")
    home = account.home.rstrip("/")
    if not home.startswith("/"):
        raise FileProblem(f"the user {user} has no home directory")
    path = f"{home}/.ssh/authorized_keys"
    file = files.read(machine.root, path, MAX_FILE)
    if file is not None:
        if same:
            return "unchanged", ""
        if file.uid != account.uid and (file.links > 1 or file.uid != 0):
            raise FileProblem(f"{path} belongs to someone else")
    old = file.content.decode("utf-8", "surrogateescape") if file else ""
    new = with_keys(old, change, part)
    if new == old and (file is not None or not new):
        return "unchanged", ""
    if files.make_directory(machine.root, home, 0o700, account.uid, account.gid):
        _copy_skeleton(machine, home, account)
    files.make_directory(machine.root, f"{home}/.ssh", 0o700, account.uid, account.gid)
    content = new.encode("utf-8", "surrogateescape")
    files.write(machine.root, path, content, 0o600, account.uid, account.gid)
    return "done", ""


def with_keys(text: str, change: AuthorizeKeys, part: Part = _DOCUMENT) -> str:
    """Return an authorized_keys file with our section replaced or, with ``keep``, extended."""
    _, existing, _ = split_at(text, *part)
    outside = _outside(text)
    revoked = {word for key in change.revoked for word in key.split() if word.startswith("AAAA")}
    kept = (key for key in existing if change.keep or key in change.tolerated)
    keys = dict.fromkeys((*(k for k in kept if revoked.isdisjoint(k.split())), *change.keys))
    return with_section(text, *part, [key for key in keys if key not in outside])


def _outside(text: str) -> set[str]:
    """Return the owner's lines. A key in both of our sections stays if one of them goes."""
    for part in (_DOCUMENT, _IMPORTED):
        text = with_section(text, *part, ())
    return {line.strip() for line in text.split("\n")}


def _copy_skeleton(machine: Machine, home: str, account: Account) -> None:
    """Copy /etc/skel, as useradd(8) does for a home directory that it creates."""
    skeleton = machine.root / "etc/skel"
    for name in sorted(p.name for p in skeleton.iterdir()) if skeleton.is_dir() else ():
        if file := files.read(machine.root, f"/etc/skel/{name}", MAX_FILE):
            mode = file.mode
            uid = account.uid
            gid = account.gid
            files.write(machine.root, f"{home}/{name}", file.content, mode, uid, gid)
