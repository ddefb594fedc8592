"""The certificates that the machine trusts: the release's and the owner's.

Proa has no ``update-ca-certificates``. The owner's certificates are in one file, and
``/etc/ssl/certs`` is generated from it and the release's defaults. A new release may have other
defaults, so :func:`refresh` runs at every boot. If nothing has changed, it only reads two files.
"""

from __future__ import annotations

import re

from proa.machine.cloudconfig.apply import Context, sections
from proa.machine.cloudconfig.changes import Trust
from proa.machine.cloudconfig.document.pem import certificates_in
from proa.machine.cloudconfig.document.values import digest
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, Status, root_ids
from proa.machine.system import files
from proa.machine.system.files import FileProblem

(OWN,) = Trust.paths
CERTS = "/etc/ssl/certs"
BUNDLE = f"{CERTS}/ca-certificates.crt"
DEFAULTS = "/usr/share/proa/etc/ssl/certs"
"""The release's certificates: the lower layer of the overlay on /etc."""

_HEAD = "# The certificates of this machine's cloud-config, written at boot.\n"
_ALONE = "# remove_defaults: those of the release are not trusted.\n"
_PREFIX = "cloud-config-"


def trust(machine: Machine, change: Trust, context: Context) -> tuple[Status, str]:
    head = _HEAD + (_ALONE if change.remove_defaults else "")
    file = files.read(machine.root, OWN, MAX_FILE)
    own = file and (sections.without(file.content) if context.same else file.content)
    if own == "".join((head, *change.trusted)).encode() and not context.document:
        return ("done" if refresh(machine) else "unchanged"), ""
    valid = []
    errors = []
    for index, certificate in enumerate(change.trusted):
        try:
            _subject_hash(machine, certificate, index)
            valid.append(certificate)
        except FileProblem as error:
            errors.append(str(error))
    if errors and not valid:
        raise FileProblem("; ".join(errors))
    text = "".join((head, *valid)).encode()
    status: Status = "unchanged"
    if context.document:
        status, _ = sections.write(machine, OWN, text, 0o644, context)
    elif own != text:
        status = "kept" if own and context.same else "done"
        if status == "done":
            files.write(machine.root, OWN, text, 0o644, *root_ids())
    if status == "done" and files.exists(machine.root, "/run/containerd"):
        context.stale.add("container engines")  # they have read the old ones
    refresh(machine)
    if status == "kept":
        return status, f"{OWN} was edited on the machine"
    return "failed" if errors else status, "; ".join(errors)


def refresh(machine: Machine) -> bool:
    """Update /etc/ssl/certs. Return whether that changed anything."""
    file = files.read(machine.root, OWN, MAX_FILE)
    if file is None:
        return False
    text = file.content.decode("utf-8", "replace")
    alone = _ALONE in text
    certificates, _ = certificates_in(text)
    default = files.read(machine.root, f"{DEFAULTS}/ca-certificates.crt", MAX_FILE)
    if default is None and not alone:
        raise FileProblem(f"{DEFAULTS}/ca-certificates.crt is missing")
    base = b"" if alone or default is None else default.content
    own = "".join(certificates).encode()
    if _bundle_is(machine, base, own):
        return False
    _show_defaults(machine, not alone)
    _write_certificates(machine, certificates)
    # The bundle comes last: if this is interrupted, the next boot repeats all of it.
    with files.replacing(machine.root, BUNDLE, 0o644, *root_ids()) as bundle:
        bundle.writelines((base, own))
    return True


def refresh_after_undo(machine: Machine) -> bool:
    """Like :func:`refresh`, also if the owner's certificates are gone."""
    if not files.exists(machine.root, OWN):
        files.write(machine.root, OWN, b"", 0o644, *root_ids())
    return refresh(machine)


def _bundle_is(machine: Machine, base: bytes, own: bytes) -> bool:
    """Compare the bundle with its two parts, without making another copy in memory."""
    file = files.read(machine.root, BUNDLE, MAX_FILE)
    return file is not None and file.content.startswith(base) and file.content[len(base) :] == own


def _show_defaults(machine: Machine, shown: bool) -> None:
    """Remove the release's links from /etc/ssl/certs, or restore them."""
    present = set(_names(machine, CERTS))
    for name in _names(machine, DEFAULTS):
        if (name in present) == shown:
            continue
        target = files.target_of(machine.root, f"{DEFAULTS}/{name}")
        path = f"{CERTS}/{name}"
        if target is None:
            continue
        if not shown and files.target_of(machine.root, path) == target:
            files.remove(machine.root, path)
        elif shown:
            files.link(machine.root, path, target)


def _write_certificates(machine: Machine, certificates: tuple[str, ...]) -> None:
    """Write a file for each certificate of the owner, and the link that OpenSSL needs."""
    by_name = {f"{_PREFIX}{digest(text.encode())[:16]}.pem": text for text in certificates}
    linked = set()
    for name in _names(machine, CERTS):
        link = files.target_of(machine.root, f"{CERTS}/{name}")
        linked.add(link)
        target = link or name
        if target.startswith(_PREFIX) and target not in by_name:
            files.remove(machine.root, f"{CERTS}/{name}")
    for index, (name, text) in enumerate(by_name.items()):
        files.write(machine.root, f"{CERTS}/{name}", text.encode(), 0o644, *root_ids())
        if name in linked:
            continue
        stem = _subject_hash(machine, text, index)
        number = 0  # for certificates with the same name (openssl-rehash(1))
        while files.exists(machine.root, f"{CERTS}/{stem}.{number}"):
            number += 1
        files.link(machine.root, f"{CERTS}/{stem}.{number}", name)


def _names(machine: Machine, folder: str) -> list[str]:
    path = machine.root / folder.lstrip("/")
    return sorted(entry.name for entry in path.iterdir()) if path.is_dir() else []


def _subject_hash(machine: Machine, certificate: str, index: int) -> str:
    command = ("openssl", "x509", "-noout", "-subject_hash")
    code, output = machine.ask(command, certificate.encode())
    if code or not re.fullmatch(r"[0-9a-f]{8}", output.strip()):
        raise FileProblem(f"openssl cannot read certificate {index + 1}")
    return output.strip()
