"""Signing keys, and the TUF root metadata that lists them.

A key directory holds one ed25519 key for each of TUF's four roles, as PKCS8 PEM files::

    root.pem targets.pem                      offline keys, to rotate keys and to publish
    online/snapshot.pem online/timestamp.pem  online keys, for the server
    roots/1.root.json roots/2.root.json ...   all roots, each signed by the keys of the previous one
    root.json                                 the newest root, which images trust
    retired/ online/retired/                  rotated keys

A build machine's directory has only the roots, and may have ``builder.pem``: a second key of the
targets role. The root's field ``x-proa-builder`` has its ID.

Keys are found by the key ID in the root, not by file name. This way the next command completes an
interrupted rotation, and retired keys can sign until the repository has the new root.

The format is that of The Update Framework specification 1.0.
"""

from __future__ import annotations

import contextlib
import copy
import stat
import tempfile
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from securesystemslib.signer import CryptoSigner
from tuf.api.exceptions import RepositoryError as TufError
from tuf.api.metadata import Metadata, Root, Snapshot, Targets, Timestamp
from tuf.api.serialization.json import JSONSerializer

from proa import file_locks, paths
from proa.factory import atomic
from proa.wire.errors import ErrorKind, UserError

OFFLINE = ("root", "targets")
ONLINE = ("snapshot", "timestamp")
ROLES = OFFLINE + ONLINE
ROOT_LIFETIME = timedelta(days=730)
BUILDER_FILE = "builder.pem"
BUILDER_FIELD = "x-proa-builder"


class KeysError(UserError):
    """Keys are missing, unreadable or the wrong ones."""

    def __init__(self, message: str, *, hint: str | None = None) -> None:
        super().__init__(message, hint=hint, kind=ErrorKind.KEYS)


@dataclass(frozen=True)
class KeyInfo:
    """The key of a role: its public ID, and the file with the private key, if it exists."""

    role: str
    key_id: str
    file: Path | None
    builder: bool = False


def init(
    directory: Path,
    now: datetime,
    *,
    passphrase: bytes | None = None,
    lifetime: timedelta = ROOT_LIFETIME,
) -> Path:
    """Create all keys and the first root in ``directory``, and return the path of ``root.json``.

    The directory must be missing or empty. It is created as a whole or not at all. A
    ``passphrase`` encrypts the offline keys.
    """
    if paths.is_dir(directory) and any(directory.iterdir()):
        raise KeysError(
            f"cannot create keys in {directory}: the directory is not empty",
            hint="If it contains keys, use them. To create others, choose another --dir.",
        )
    with reporting_errors(directory):
        directory.parent.mkdir(parents=True, exist_ok=True)
        # Removing the temporary directory does nothing after it was renamed.
        with tempfile.TemporaryDirectory(
            dir=directory.parent, prefix=f".{directory.name}-"
        ) as temporary:
            draft = Path(temporary)
            for folder in ("online/retired", "roots", "retired"):
                (draft / folder).mkdir(parents=True)
            for folder in ("online", "online/retired", "retired"):
                (draft / folder).chmod(0o700)
            root = Root(expires=expiry(now, lifetime), consistent_snapshot=True)
            for role in ROLES:
                add_key(root, role, _key_file(draft, role), passphrase)
            write_root(draft, sign(root, signers(draft, "root", [root], passphrase=passphrase)))
            draft.replace(directory)
    return directory / "root.json"


def rotate(
    directory: Path,
    role: str | None,
    now: datetime,
    *,
    passphrase: bytes | None = None,
    lifetime: timedelta = ROOT_LIFETIME,
) -> int:
    """Sign a new root with a new key for ``role``, or with the same keys if ``role`` is None.

    Return the version of the new root. It reaches machines with the next publish or resign of the
    repository.
    """
    with next_root(directory, now, passphrase, lifetime) as root:
        if role is not None:
            replaced = set(root.roles[role].keyids) - {builder_id(root)}
            # A workstation that publishes to a server need not have the online keys.
            _key_file(directory, role).parent.mkdir(0o700, exist_ok=True)
            add_key(root, role, _next_key_file(directory, role), passphrase)
            for key_id in replaced:
                root.revoke_key(key_id, role)
    return root.version


@contextlib.contextmanager
def next_root(
    directory: Path, now: datetime, passphrase: bytes | None, lifetime: timedelta
) -> Iterator[Root]:
    """Yield a copy of the newest root to edit. Then sign it and save it as the next version."""
    with _locked(directory):
        before = _complete_rotation(directory, passphrase)
        signers(directory, "root", [before], passphrase=passphrase)  # before any key is created
        root = copy.deepcopy(before)
        root.version += 1
        root.expires = expiry(now, lifetime)
        yield root
        # The root keys of both roots sign.
        both = signers(directory, "root", [root, before], passphrase=passphrase)
        atomic.write(_root_file(directory, root.version), dump(sign(root, both)))
        _complete_rotation(directory, passphrase)


def builder_id(root: Root) -> str | None:
    """Return the ID of the build machine's key, or None if ``root`` accepts none."""
    # Older releases of Proa keep the field when they replace all targets keys.
    key_id: str | None = root.unrecognized_fields.get(BUILDER_FIELD)
    return key_id if key_id in root.roles["targets"].keyids else None


def is_builder(directory: Path) -> bool:
    """Return whether ``directory`` is that of a build machine, which has no offline keys."""
    return not any(paths.exists(_key_file(directory, role)) for role in OFFLINE)


def can_sign(directory: Path, passphrase: bytes | None = None) -> bool:
    """Return whether ``directory`` has a private key that its newest root accepts for targets.

    An encrypted key counts only with a ``passphrase``. An unreadable one raises :class:`KeysError`.
    """
    files = _candidates(directory, "targets")
    ids = {
        _id_of(file, passphrase) for file in files if passphrase or b"ENCRYPTED" not in _read(file)
    }
    return bool(ids and ids.intersection(roots(directory)[-1].signed.roles["targets"].keyids))


def roots(directory: Path) -> list[Metadata[Root]]:
    """Return all roots of ``directory``, oldest first, each verified against the previous one."""
    if not paths.is_dir(directory / "roots"):
        raise KeysError(
            f"there are no keys in {directory}",
            hint="Create them with `proa keys init`, or set the directory with --keys.",
        )
    chain: list[Metadata[Root]] = []
    while paths.exists(path := _root_file(directory, len(chain) + 1)):
        chain.append(load_root(path, chain[-1].signed if chain else None))
    if not chain:
        raise KeysError(
            f"cannot use the keys in {directory}: {_root_file(directory, 1)} is missing",
            hint="Restore the key directory from a backup.",
        )
    return chain


def load_root(path: Path, before: Root | None) -> Metadata[Root]:
    """Read a root. Its own keys, and those of the previous root ``before``, must have signed it."""
    try:
        metadata = Metadata[Root].from_file(str(path))
        if not isinstance(metadata.signed, Root):
            raise KeysError(f"{path} is not a TUF root")
        for signer in (metadata.signed, before):
            if signer is not None:
                signer.verify_delegate("root", metadata.signed_bytes, metadata.signatures)
    except (TufError, OSError) as error:
        raise KeysError(f"{path} is not a valid root: {error}") from None
    version = metadata.signed.version
    expected = before.version + 1 if before else 1
    if version != expected:
        raise KeysError(f"{path} is not a valid root: it has version {version}, not {expected}")
    return metadata


def describe(directory: Path) -> list[KeyInfo]:
    """Return the current key of each role."""
    root = roots(directory)[-1].signed
    builder = builder_id(root)
    own = directory / BUILDER_FILE
    infos = [
        KeyInfo(role, key_id, file if paths.exists(file) else None)
        for role in ROLES
        for key_id in root.roles[role].keyids
        for file in [_key_file(directory, role)]
        if key_id != builder
    ]
    if builder:
        is_here = paths.exists(own) and _id_of(own) == builder
        infos.append(KeyInfo("targets", builder, own if is_here else None, builder=True))
    return infos


def signers(
    directory: Path,
    role: str,
    accepted_roots: Iterable[Root],
    *,
    passphrase: bytes | None = None,
) -> list[CryptoSigner]:
    """Return the available keys of ``role`` that any root in ``accepted_roots`` lists.

    The key in the last root is required. ``directory`` is a key directory or, for online roles, a
    directory with only the online keys.
    """
    accepted_ids = [set(root.roles[role].keyids) for root in accepted_roots]
    files = _candidates(directory, role)
    matching: dict[str, CryptoSigner] = {}
    for file in files:
        signer = CryptoSigner(_load(file, passphrase))
        if any(signer.public_key.keyid in key_ids for key_ids in accepted_ids):
            matching.setdefault(signer.public_key.keyid, signer)
    if not accepted_ids[-1] & matching.keys():
        raise _no_key(directory, role, files)
    return list(matching.values())


def _no_key(directory: Path, role: str, files: list[Path]) -> KeysError:
    if files == [directory / BUILDER_FILE]:
        return KeysError(
            f"cannot sign: the build machine's key {files[0]} was revoked",
            hint="Create a new one with `proa keys builder --unattended` on the owner's computer.",
        )
    if not files and paths.is_dir(directory / "roots") and is_builder(directory):
        hints = {
            "root": "Run this command on the computer that has the offline keys.",
            "targets": "Sign on the computer that has the offline keys.",
        }
        hint = hints.get(role, "A build machine can only publish to a server: pass --server.")
        return KeysError(f"cannot sign: {directory} has no {role} key", hint=hint)
    searched = ", ".join(map(str, files)) or directory
    return KeysError(
        f"cannot sign: no {role} key in {searched} matches the root",
        hint="Use the keys that this repository was created with (--keys, --online-keys).",
    )


def key_ids(directory: Path, role: str) -> list[str]:
    """Return the IDs of the keys that ``directory`` has for an online role."""
    return [_id_of(file) for file in _candidates(directory, role)]


def sign[Signed: (Root, Snapshot, Targets, Timestamp)](
    signed: Signed, keys: Iterable[CryptoSigner]
) -> Metadata[Signed]:
    """Return metadata with the signatures of ``keys``."""
    metadata = Metadata(signed)
    for key in keys:
        metadata.sign(key, append=True)
    return metadata


def dump[Signed: (Root, Snapshot, Targets, Timestamp)](metadata: Metadata[Signed]) -> bytes:
    """Serialize signed metadata."""
    return metadata.to_bytes(JSONSerializer(compact=False)) + b"\n"


def expiry(now: datetime, lifetime: timedelta) -> datetime:
    """Return the expiry date of a signature made ``now``, in TUF's format: UTC, whole seconds."""
    return (now.astimezone(UTC) + lifetime).replace(microsecond=0)


# --- Root versions ------------------------------------------------------------------------------


def _complete_rotation(directory: Path, passphrase: bytes | None) -> Root:
    """Complete an interrupted rotation, and return the newest root.

    A new key (``*.pem.next``) becomes current when a root lists it. If no root does, the rotation
    stopped earlier, and the next one overwrites the file.
    """
    newest = roots(directory)[-1]
    for role in ROLES:
        new_file = _next_key_file(directory, role)
        current = _key_file(directory, role)
        if not paths.exists(new_file):
            continue
        key_id = CryptoSigner(_load(new_file, passphrase)).public_key.keyid
        if key_id in newest.signed.roles[role].keyids:
            if paths.exists(current):
                (current.parent / "retired").mkdir(0o700, exist_ok=True)
                name = f"{role}-before-root-{newest.signed.version}.pem"
                atomic.rename(current, current.parent / "retired" / name)
            atomic.rename(new_file, current)
    write_root(directory, newest)
    return newest.signed


def write_root(directory: Path, metadata: Metadata[Root]) -> None:
    """Save a root in a key directory, as its newest one."""
    data = dump(metadata)
    for path in (_root_file(directory, metadata.signed.version), directory / "root.json"):
        if not paths.exists(path) or path.read_bytes() != data:
            atomic.write(path, data)


@contextlib.contextmanager
def _locked(directory: Path) -> Iterator[None]:
    roots(directory)
    busy = KeysError(
        f"another command is changing the keys in {directory}", hint="Retry when it has finished."
    )
    with (
        reporting_errors(directory),
        file_locks.held(directory / ".lock", mode=0o600, busy=busy, timeout=5),
    ):
        yield


@contextlib.contextmanager
def reporting_errors(directory: Path) -> Iterator[None]:
    """Turn errors such as a full disk into a :class:`KeysError`."""
    try:
        yield
    except OSError as error:
        raise KeysError(
            f"cannot change the keys in {directory}: {error.strerror or error}",
            hint="Fix the cause and repeat the command. No key was lost.",
        ) from None


# --- Key files ----------------------------------------------------------------------------------


def _root_file(directory: Path, version: int) -> Path:
    return directory / "roots" / f"{version}.root.json"


def _key_file(directory: Path, role: str) -> Path:
    return directory / "online" / f"{role}.pem" if role in ONLINE else directory / f"{role}.pem"


def _next_key_file(directory: Path, role: str) -> Path:
    return _key_file(directory, role).with_suffix(".pem.next")


def _candidates(directory: Path, role: str) -> list[Path]:
    """Return the files that may contain a key of ``role``, the current one first."""
    # On a server, the directory contains only the online keys.
    for file in (_key_file(directory, role), directory / f"{role}.pem"):
        retired = sorted((file.parent / "retired").glob(f"{role}-*.pem"), reverse=True)
        candidates = (file, file.with_suffix(".pem.next"), *retired)
        if existing := [candidate for candidate in candidates if paths.exists(candidate)]:
            return existing
    builder = directory / BUILDER_FILE
    return [builder] if role == "targets" and paths.exists(builder) else []


def add_key(root: Root, role: str, path: Path, passphrase: bytes | None) -> str:
    """Create a key in the file ``path``, add it to ``root``, and return its ID."""
    key = Ed25519PrivateKey.generate()
    encryption = (
        serialization.BestAvailableEncryption(passphrase)
        if passphrase and role in OFFLINE
        else serialization.NoEncryption()
    )
    pem = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )
    atomic.write(path, pem, mode=0o600)
    public = CryptoSigner(key).public_key
    root.add_key(public, role)
    return public.keyid


def check_private(path: Path) -> None:
    """Raise :class:`KeysError` if other users can read a key."""
    try:
        mode = stat.S_IMODE(path.stat().st_mode)
    except OSError as error:
        raise KeysError(f"cannot read the key {path}: {error.strerror}") from None
    if mode & 0o077:
        raise KeysError(
            f"other users can read the key {path} (mode {mode:04o})",
            hint=f"Run `chmod 600 {path}`. If someone may have read the key, rotate it.",
        )


def _id_of(path: Path, passphrase: bytes | None = None) -> str:
    return CryptoSigner(_load(path, passphrase)).public_key.keyid


def _read(path: Path) -> bytes:
    check_private(path)
    try:
        return path.read_bytes()
    except OSError as error:
        raise KeysError(f"cannot read the key {path}: {error.strerror}") from None


def _load(path: Path, passphrase: bytes | None) -> Ed25519PrivateKey:
    """Read a private key. Error messages never show the file's content."""
    pem = _read(path)
    encrypted = b"ENCRYPTED" in pem
    if encrypted and not passphrase:
        raise KeysError(
            f"the key {path} is encrypted", hint="Pass its passphrase with --passphrase-file."
        )
    try:
        key = serialization.load_pem_private_key(pem, passphrase if encrypted else None)
    except (ValueError, TypeError, UnsupportedAlgorithm):
        reason = "wrong passphrase or damaged file" if encrypted else "the file is damaged"
        raise KeysError(f"cannot read the key {path}: {reason}") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise KeysError(f"the key {path} is not an ed25519 key")
    return key
