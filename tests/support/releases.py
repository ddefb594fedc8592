"""Write small releases: a manifest and files that match it."""

from __future__ import annotations

import dataclasses
import hashlib
from pathlib import Path

from proa.wire import manifest, version
from proa.wire.manifest import File, Manifest, Package
from proa.wire.payload import format as form


def make_release(
    directory: Path,
    name: str = "1.0.0",
    *,
    architecture: str = "amd64",
    content: bytes = b"",
    size: int = 4096,
    channels: tuple[str, ...] = (),
    packages: dict[str, str] | None = None,
) -> Path:
    """Write a release of version ``name``. Its files depend on ``content``."""
    directory.mkdir(parents=True, exist_ok=True)
    files = {}
    for file in manifest.PAYLOAD_FILES:
        data = hashlib.sha256(f"{name} {file}".encode() + content).digest() * (size // 32)
        (directory / file).write_bytes(data)
        files[file] = File(len(data), hashlib.sha256(data).hexdigest())
    contents = Manifest(
        version=version.parse(name),
        architecture=architecture,
        source_date_epoch=1_700_000_000,
        root_hash=hashlib.sha256(name.encode() + content).hexdigest(),
        kernel="6.12.0-1-amd64",
        files=files,
        channels=channels,
        packages=tuple(Package(n, v, architecture, n, v) for n, v in (packages or {}).items()),
    )
    (directory / manifest.MANIFEST).write_bytes(manifest.dump(contents))
    return directory


def edit(release: Path, **changes) -> Path:
    """Replace fields in the manifest of a release."""
    file = release / manifest.MANIFEST
    file.write_bytes(
        manifest.dump(dataclasses.replace(manifest.load(file.read_bytes()), **changes))
    )
    return release


def combine(cloud: Path, generic: Path, *, default: str = "cloud") -> Path:
    """Turn two releases of one version into its variants, and return the release."""
    edit(cloud, kernel="6.12.0-1-cloud-amd64")
    release, other = (cloud, generic) if default == "cloud" else (generic, cloud)
    data = (other / manifest.MANIFEST).read_bytes()
    name = manifest.load(data).variant
    (release / manifest.VARIANTS).mkdir()
    other.rename(release / manifest.VARIANTS / name)
    return edit(release, variants={name: File(len(data), hashlib.sha256(data).hexdigest())})


def _windows(file: Path) -> tuple[bytes, ...]:
    data = file.read_bytes()
    return tuple(
        hashlib.sha256(data[at : at + form.WINDOW]).digest()[: form.WINDOW_HASH]
        for at in range(0, len(data), form.WINDOW)
    )


def make_payload(release: Path, path: Path, source: str = "", blob: bytes = b"blob") -> Path:
    """Write a file in the format of a payload for ``release``, but with invalid blobs."""
    contents = manifest.load((release / manifest.MANIFEST).read_bytes())
    files = contents.files
    entry = (len(blob), hashlib.sha256(blob).digest())
    built = {
        name: form.Built(
            files[name].size,
            bytes.fromhex(files[name].sha256),
            (form.GroupEntry(files[name].size, *entry),),
            _windows(release / name) if name == manifest.USR else (),
        )
        for name in (manifest.USR, manifest.UKI)
    }
    tree = files[manifest.USR_VERITY]
    head = form.Head(
        encoder="zstd 1.5.7",
        source=bytes.fromhex(source),
        source_size=4096 if source else 0,
        usr=built[manifest.USR],
        verity=form.Verity(tree.size, bytes.fromhex(tree.sha256), b"salt", bytes(16)),
        uki=built[manifest.UKI],
        scratch=1000,
    )
    path.write_bytes(form.dump_head(head) + blob + blob)
    return path
