"""A release that a build machine has uploaded, and that waits for the owner's signature.

Nothing in it is signed. The server and the computer that signs both check it.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from proa.wire import manifest, variant, version
from proa.wire.manifest import CHANGELOGS, MANIFEST, PAYLOAD_FILES, SHORT_NAME, Manifest
from proa.wire.publication import SHA256

MAX_NOTES = 64 << 10
MAX_FILES = 500
MAX_BYTES = 8 << 30
_MAX_DOCUMENTS = 32 << 20
_SHA1 = re.compile(r"[0-9a-f]{40}")


@dataclass(frozen=True)
class PayloadDetails:
    """What machines need to choose a payload. `source` and `origin` are empty for a full one."""

    head_length: int
    head_sha256: str
    encoder: str
    source: str
    origin: str
    scratch: int


@dataclass(frozen=True)
class CandidateFile:
    """A file of the system, or of an `extension`. A `payload` has no `sha1`."""

    extension: str
    name: str
    size: int
    sha256: str
    sha1: str = ""
    payload: PayloadDetails | None = None

    @property
    def is_document(self) -> bool:
        """Whether the owner downloads it to see what a release changes."""
        return variant.split(self.name)[1] in (MANIFEST, CHANGELOGS)


@dataclass(frozen=True)
class Candidate:
    """A release for a channel. `notes` is the build machine's text about it."""

    version: str
    channel: str
    files: tuple[CandidateFile, ...]
    notes: str = ""

    @property
    def fingerprint(self) -> str:
        """A hash of everything that the owner signs, and of the channel that it ships to."""
        files = sorted(json.dumps(asdict(file), sort_keys=True) for file in self.files)
        text = json.dumps([self.version, self.channel, files])
        return hashlib.sha256(text.encode()).hexdigest()[:32]

    @property
    def extensions(self) -> list[str]:
        return sorted({file.extension for file in self.files} - {""})

    @property
    def variants(self) -> list[str]:
        """The variants besides the default one."""
        return sorted({variant.split(name)[0] for name in self.part("")} - {""})

    def part(self, extension: str) -> dict[str, CandidateFile]:
        """Return the files of an extension, or of the system, by published name."""
        return {file.name: file for file in self.files if file.extension == extension}

    def of_variant(self, name: str) -> dict[str, CandidateFile]:
        """Return the files of one variant of the system by name. The default variant is ""."""
        files = ((variant.split(name), file) for name, file in self.part("").items())
        return {own: file for (other, own), file in files if other == name}


def check(candidate: Candidate) -> None:
    """Raise ``ValueError`` unless a candidate is well-formed and within the limits."""
    version.parse(candidate.version)
    files = candidate.files
    documents = sum(file.size for file in files if file.is_document)
    limits = (
        (manifest.CHANNEL_NAME.fullmatch(candidate.channel), "the channel's name is invalid"),
        (len(candidate.notes) <= MAX_NOTES, f"its notes exceed {MAX_NOTES} characters"),
        (len(files) <= MAX_FILES, f"it has more than {MAX_FILES} files"),
        (sum(file.size for file in files) <= MAX_BYTES, f"it exceeds {MAX_BYTES >> 30} GiB"),
        (documents <= _MAX_DOCUMENTS, "its manifests and changelogs are too large"),
        (
            len({(file.extension, file.name) for file in files}) == len(files),
            "it lists a file twice",
        ),
    )
    for is_valid, problem in limits:
        if not is_valid:
            raise ValueError(problem)
    for file in files:
        if not _is_valid(file):
            raise ValueError(f"the entry for {file.name[:130]!r} is invalid")
    for extension in ("", *candidate.extensions):
        for name in (MANIFEST, *PAYLOAD_FILES):
            if name not in candidate.part(extension):
                raise ValueError(f"{extension or 'it'} has no {name}")
    for other in candidate.variants:
        for name in (MANIFEST, *PAYLOAD_FILES):
            if name not in candidate.of_variant(other):
                raise ValueError(f"{other} has no {name}")


def _is_valid(file: CandidateFile) -> bool:
    if file.size < 0 or not SHA256.fullmatch(file.sha256):
        return False
    if file.extension and not SHORT_NAME.fullmatch(file.extension):
        return False
    if (payload := file.payload) is None:
        return bool(_SHA1.fullmatch(file.sha1)) and not file.name.endswith(".payload")
    version.parse(payload.origin or "0.0.0")
    name = f"from-{payload.source[:16]}.payload" if payload.source else "full.payload"
    return (
        (file.name if file.extension else variant.split(file.name)[1]) == name
        and all(
            SHA256.fullmatch(digest) for digest in (payload.head_sha256, payload.source or "0" * 64)
        )
        and 0 < payload.head_length <= file.size
        and 0 <= payload.scratch < 1 << 63
        and len(payload.encoder) <= 200
        and payload.encoder.isprintable()
    )


def document(file: CandidateFile, documents: Mapping[str, str]) -> bytes:
    """Return the content of a file from texts by sha256. Raise ``ValueError`` if it differs."""
    data = documents.get(file.sha256, "").encode()
    if (len(data), hashlib.sha256(data).hexdigest()) != (file.size, file.sha256):
        raise ValueError(f"{file.name} does not match its sha256")
    return data


def manifests(candidate: Candidate, documents: Mapping[str, str]) -> dict[str, Manifest]:
    """Return the manifest of the system, as "", and of each extension.

    Raise ``ValueError`` unless they have the candidate's hashes, and list all its other files but
    the payloads. Machines check the result of a payload against the manifest.
    """
    check(candidate)
    by_part = {"": _manifest(candidate.version, candidate.of_variant(""), documents)}
    for extension in candidate.extensions:
        by_part[extension] = _manifest(candidate.version, candidate.part(extension), documents)
    variant_manifests(candidate, by_part[""], documents)
    return by_part


def variant_manifests(
    candidate: Candidate, default: Manifest, documents: Mapping[str, str]
) -> dict[str, Manifest]:
    """Return the manifests of the other variants, which must be those that ``default`` lists."""
    if candidate.variants != sorted(default.variants):
        raise ValueError("it has other variants than its manifest lists")
    by_variant = {}
    for name, entry in default.variants.items():
        files = candidate.of_variant(name)
        by_variant[name] = _manifest(candidate.version, files, documents)
        if files[MANIFEST].sha256 != entry.sha256 or not default.has_variant(
            name, by_variant[name]
        ):
            raise ValueError(f"the variant {name} is from another build")
    return by_variant


def _manifest(
    name: str, files: Mapping[str, CandidateFile], documents: Mapping[str, str]
) -> Manifest:
    contents = manifest.load(document(files[MANIFEST], documents))
    if str(contents.version) != name:
        raise ValueError(f"it has the manifest of {contents.version}")
    for own, file in files.items():
        is_listed = contents.files.get(own) == manifest.File(file.size, file.sha256)
        if own != MANIFEST and not file.payload and not is_listed:
            raise ValueError(f"{file.name[:130]!r} does not match the manifest")
    return contents
