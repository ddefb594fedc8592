"""Test which payloads are published with a release, and their compressor."""

from __future__ import annotations

from pathlib import Path

import pytest

from proa.factory import publish
from proa.factory.payload import compressor
from proa.factory.signing.repository import Listed
from proa.factory.signing.targets import Payload
from proa.wire.errors import UserError
from proa.wire.manifest import Manifest, Package
from proa.wire.payload.codec import Zstd
from proa.wire.version import parse
from support import erofs_samples, payload_releases


def listed(*names: str, payloads: tuple[Payload, ...] = ()) -> list[Listed]:
    return [Listed(name, 1, withdrawn=False, payloads=payloads) for name in names]


def test_deltas_come_from_the_latest_older_versions() -> None:
    existing = listed("1.10.0", "1.9.0", "1.8.0", "2.0.0", "1.2.0")
    assert publish.missing(parse("1.11.0"), existing, 3, full=True) == [
        publish.FULL,
        "1.10.0",
        "1.9.0",
        "1.8.0",
    ]
    assert publish.missing(parse("1.2.0"), existing, 3, full=False) == []


def test_a_delta_can_come_from_a_named_version():
    existing = listed("0.9.0", "1.0.0", "1.1.0")
    assert publish.missing(parse("1.2.0"), existing, 1, False, ["0.9.0"]) == ["1.1.0", "0.9.0"]


def test_no_delta_comes_from_a_withdrawn_version() -> None:
    existing = [*listed("1.0.0"), Listed("1.1.0", 0, withdrawn=True)]
    assert publish.missing(parse("1.2.0"), existing, 3, full=False) == ["1.0.0"]


def test_existing_payloads_are_not_made_again() -> None:
    made_before = (
        Payload("full.payload", 1, "", "", ""),
        Payload("from-1.payload", 1, "1" * 64, "1.1.0", ""),
        # From a version that is no longer in the repository.
        Payload("from-2.payload", 1, "2" * 64, "", ""),
    )
    existing = [*listed("1.0.0", "1.1.0"), *listed("1.2.0", payloads=made_before)]
    assert publish.missing(parse("1.2.0"), existing, 3, full=True) == ["1.0.0"]
    only_delta = [*listed("1.0.0"), *listed("1.2.0", payloads=made_before[2:])]
    assert publish.FULL in publish.missing(parse("1.2.0"), only_delta, 3, full=True)


def content(*packages: Package) -> Manifest:
    return Manifest(parse("1.0.0"), "amd64", 0, "0" * 64, "6.1", {}, packages)


def test_an_image_without_libzstd_uses_the_hosts_if_the_version_is_the_same(
    tmp_path: Path,
) -> None:
    image = tmp_path / "usr.erofs"
    image.write_bytes(payload_releases.image("1.0.0"))
    host = Zstd().version
    assert compressor.of_image(image, content(), tmp_path).name == f"zstd {host}"
    same = Package("libzstd1", f"{host}+dfsg-1", "amd64", "libzstd", "")
    assert compressor.of_image(image, content(same), tmp_path).name == f"zstd {host}"
    other = Package("libzstd1", "1.3.3+dfsg-2", "amd64", "libzstd", "")
    with pytest.raises(UserError, match=r"has libzstd 1\.3\.3"):
        compressor.of_image(image, content(other), tmp_path)


def test_a_file_that_is_not_an_image_is_rejected(tmp_path: Path) -> None:
    image = tmp_path / "usr.erofs"
    image.write_bytes(bytes(8192))
    with pytest.raises(UserError, match="not an erofs image"):
        compressor.of_image(image, content(), tmp_path)
    image.write_bytes(erofs_samples.image("zstd")[:4096])
    with pytest.raises(UserError, match=str(image)):
        compressor.of_image(image, content(), tmp_path)
