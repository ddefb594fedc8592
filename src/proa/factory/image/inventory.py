"""List the content of a release: software bill of materials, sizes and files by package."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from uuid import UUID

from cyclonedx.model import HashAlgorithm, HashType, Property, XsUri
from cyclonedx.model.bom import Bom, BomMetaData
from cyclonedx.model.component import Component, ComponentType
from cyclonedx.model.contact import OrganizationalEntity
from cyclonedx.model.license import DisjunctiveLicense
from cyclonedx.output.json import JsonV1Dot6
from packageurl import PackageURL

from proa.factory.debian.dpkg import Details
from proa.factory.debian.lock import LockedFile
from proa.wire.version import Version

# The file of a release with the paths below /usr of each package, as JSON.
FILES = "files.json"

_CODE = ("usr/bin/", "usr/sbin/", "usr/lib/", "usr/libexec/")
# Below /usr: these do nothing without the programs that they are for.
_INERT = ("share/bash-completion/", "share/proa/etc/", "share/apt/")


def write(out: Path, tree: Path, owners: Mapping[str, str], bill: str) -> None:
    """Write the SBOM, the size reports and the list of files to the release directory ``out``."""
    (out / "sbom.cdx.json").write_text(bill)
    images = {path.name: path.stat().st_size for path in sorted(out.iterdir())}
    by_package = files(tree, owners)
    sizes = {package: sum(file_sizes.values()) for package, file_sizes in by_package.items()}
    largest_first = sorted(sizes, key=lambda package: (-sizes[package], package))
    document = {
        "images": images,
        "packages": [
            {"package": package, "bytes": sizes[package], "files": len(by_package[package])}
            for package in largest_first
        ],
    }
    (out / "sizes.json").write_text(json.dumps(document, indent=1) + "\n")
    total = sum(sizes.values())
    lines = ["Images (bytes)", *(f"{size:>13,}  {name}" for name, size in images.items())]
    lines += ["", f"/usr by package (bytes before compression; {total:,} in total)"]
    lines += [
        f"{sizes[package]:>13,}  {len(by_package[package]):>6,} files  {package}"
        for package in largest_first
    ]
    (out / "sizes.txt").write_text("\n".join(lines) + "\n")
    names = {package: sorted(file_sizes) for package, file_sizes in sorted(by_package.items())}
    (out / FILES).write_text(json.dumps(names) + "\n")


def sbom(
    packages: Sequence[Details],
    name: str,
    version: Version,
    epoch: int,
    serial: UUID,
    others: Sequence[LockedFile] = (),
) -> str:
    """Return the software bill of materials as CycloneDX 1.6 JSON.

    ``others`` are the files that are not from Debian. The same arguments always give the same text.
    """
    system = Component(
        name=name,
        version=str(version),
        type=ComponentType.OPERATING_SYSTEM,
        bom_ref=f"{name}@{version}",
    )
    components = [*map(_component, packages), *map(_file_component, others)]
    bom = Bom(
        components=components,
        metadata=BomMetaData(component=system, timestamp=datetime.fromtimestamp(epoch, UTC)),
        serial_number=serial,
        version=1,
    )
    bom.register_dependency(system, components)
    return JsonV1Dot6(bom).output_as_string(indent=1) + "\n"


def _component(details: Details) -> Component:
    package = details.package
    purl = PackageURL(
        "deb",
        "debian",
        package.name,
        package.version,
        {"arch": package.architecture, "distro": "debian-13"},
    )
    return Component(
        name=package.name,
        version=package.version,
        type=ComponentType.LIBRARY,
        description=details.description or None,
        supplier=OrganizationalEntity(
            name=details.maintainer or "Debian",
            urls=[XsUri(details.homepage)] if details.homepage else None,
        ),
        licenses=[DisjunctiveLicense(name=name) for name in details.licences],
        purl=purl,
        bom_ref=purl.to_string(),
        properties=[
            Property(name="debian:source", value=package.source),
            Property(name="debian:source-version", value=package.source_version),
        ],
    )


def _file_component(file: LockedFile) -> Component:
    details = {"checksum": f"sha256:{file.sha256}"}
    if "://" in file.origin:
        details["download_url"] = file.origin
    name = file.name or file.origin
    purl = PackageURL("generic", None, name, file.version or None, details)
    return Component(
        name=name,
        version=file.version or None,
        type=ComponentType.APPLICATION if file.source else ComponentType.FILE,
        hashes=[HashType(alg=HashAlgorithm.SHA_256, content=file.sha256)],
        purl=purl,
        bom_ref=f"{file.origin} {file.sha256}",
    )


def files(tree: Path, owners: Mapping[str, str]) -> dict[str, dict[str, int]]:
    """Return the files below ``tree/usr`` of each package, with their sizes in bytes.

    Files that are in no package are grouped by origin, for example ``(proa)`` or ``(byte code)``.
    """
    by_package: dict[str, dict[str, int]] = {}
    for directory, _, names in os.walk(tree / "usr"):
        folder = Path(directory).relative_to(tree).as_posix()
        for name in names:
            path = f"{folder}/{name}"
            size = os.lstat(f"{directory}/{name}").st_size
            by_package.setdefault(_owner(path, owners), {})[path.removeprefix("usr/")] = size
    return by_package


def deleted(tree: Path, owners: Mapping[str, str]) -> tuple[str, ...]:
    """Return the packages that have lost their programs, and have at most settings left."""
    reduced = {
        package
        for path, package in owners.items()
        if path.startswith(_CODE) and not os.path.lexists(tree / path)
    }
    left = files(tree, owners)
    gone = (name for name in reduced if all(path.startswith(_INERT) for path in left.get(name, ())))
    return tuple(sorted(gone))


def _owner(path: str, owners: Mapping[str, str]) -> str:
    if path.startswith("usr/share/proa/etc/"):
        path = path.removeprefix("usr/share/proa/")
    if package := owners.get(path):
        return package
    if path.endswith("/vmlinuz"):
        return "(kernel image)"
    if path.endswith(".pyc"):
        return "(byte code)"
    return "(proa)" if "proa" in path else "(made at build)"
