"""The key directory of a build machine.

It has the public roots, and the key for Secure Boot if there is one. For unattended releases, it
also has a second key of the targets role. The root lists that key, and a later root revokes it.
"""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path

from proa import paths
from proa.factory import atomic
from proa.factory.signing import drafts, keys, secureboot
from proa.factory.signing.keys import BUILDER_FIELD, BUILDER_FILE, ROOT_LIFETIME, KeysError

# Returns a file of a repository's metadata by name, or None if it does not exist.
ReadMetadata = Callable[[str], bytes | None]


def create(
    directory: Path,
    out: Path,
    now: datetime,
    *,
    unattended: bool = False,
    passphrase: bytes | None = None,
    lifetime: timedelta = ROOT_LIFETIME,
) -> None:
    """Write a build machine's key directory ``out``, from the owner's keys in ``directory``.

    With ``unattended``, it gets a new signing key, which a new root in both directories lists.
    """
    keys.roots(directory)
    with keys.reporting_errors(out):
        if out.is_symlink() or out.is_mount() or paths.is_file(out) or paths.glob(out, "*"):
            message = f"cannot create {out}: it exists and is not an empty directory"
            raise KeysError(message, hint="Choose another --out.")
        parent = out.absolute().parent
        parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=parent, prefix=f".{out.name}-") as temporary:
            draft = Path(temporary)
            (draft / "roots").mkdir()
            if secureboot.find(directory):
                for name, mode in ((secureboot.KEY, 0o600), (secureboot.CERTIFICATE, 0o644)):
                    atomic.write(draft / name, (directory / name).read_bytes(), mode=mode)
            if unattended:
                _add_key(directory, draft / BUILDER_FILE, now, passphrase, lifetime)
            for root in keys.roots(directory):
                keys.write_root(draft, root)
            atomic.rename(draft, out.absolute())


def _add_key(
    directory: Path, file: Path, now: datetime, passphrase: bytes | None, lifetime: timedelta
) -> None:
    with keys.next_root(directory, now, passphrase, lifetime) as root:
        if keys.builder_id(root):
            raise KeysError(
                "cannot create a signing key: a build machine already has one",
                hint="To replace it, run `proa keys revoke-builder` first.",
            )
        root.unrecognized_fields[BUILDER_FIELD] = keys.add_key(root, "targets", file, None)


def revoke(
    directory: Path,
    now: datetime,
    *,
    passphrase: bytes | None = None,
    lifetime: timedelta = ROOT_LIFETIME,
) -> None:
    """Sign a root without the build machine's key, unless the newest root already lacks it."""
    if key_id := keys.builder_id(keys.roots(directory)[-1].signed):
        with keys.next_root(directory, now, passphrase, lifetime) as root:
            root.revoke_key(key_id, "targets")
            del root.unrecognized_fields[BUILDER_FIELD]


def follow_roots(directory: Path, read: ReadMetadata) -> None:
    """Add a repository's newer roots to a build machine's directory. Ignore other directories."""
    if keys.roots(directory) and keys.is_builder(directory):
        adopt_roots(directory, read)


def adopt_roots(directory: Path, read: ReadMetadata) -> None:
    """Add a repository's newer roots. Each must be signed by the keys of the previous one."""
    newest = keys.roots(directory)[-1]
    while (data := read(f"{newest.signed.version + 1}.root.json")) is not None:
        try:
            newest = drafts.verify_root(data, newest.signed)
        except KeysError as error:
            error.message = f"the repository has other keys than {directory}: {error.message}"
            error.hint = "Check --keys and --server."
            raise
        with keys.reporting_errors(directory):
            keys.write_root(directory, newest)
