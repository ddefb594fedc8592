"""Read changelogs and Built-Using from Debian packages."""

import gzip
import subprocess

import pytest

from proa.factory.debian import changelogs, dpkg
from proa.wire import manifest, version
from proa.wire.errors import UserError


def log(source, *entries):
    return "".join(
        f"{source} ({at}) trixie; urgency=high\n\n  * {text}\n\n" for at, text in entries
    )


def deb(folder, name, at, docs, source="", compression="xz"):
    """Build a package. ``docs`` are its documents, or the package whose documents it links to."""
    root = folder / name
    (root / "DEBIAN").mkdir(parents=True)
    (root / "usr/share/doc").mkdir(parents=True)
    control = f"Package: {name}\nSource: {source or name}\nVersion: {at}\nArchitecture: amd64\n"
    (root / "DEBIAN/control").write_text(f"{control}Maintainer: M\nDescription: d\n")
    own = root / "usr/share/doc" / name
    if isinstance(docs, str):
        own.symlink_to(docs)
    else:
        own.mkdir()
        for file, text in docs.items():
            (own / f"{file}.gz").write_bytes(gzip.compress(text.encode()))
    command = ["dpkg-deb", f"-Z{compression}", "--build", root, f"{root}.deb"]
    subprocess.run(command, check=True, capture_output=True)
    return folder / f"{name}.deb"


def test_ids_are_found_in_the_changelog_of_each_source(tmp_path):
    expat = log("expat", ("2.9-1~deb13u1", "Rebuild"), ("2.9-1", "CVE-2026-77214, CVE-2026-102633"))
    linux = log("linux-signed-amd64", ("6.12.2+1", "(CVE-2026-0002)"))
    linux += log("linux", ("6.12.1-1", "CVE-2026-0001"))
    xz = {
        "changelog.Debian.amd64": log("xz", ("1:5-1+b1", "Rebuild for CVE-2026-0008")),
        "changelog.Debian": log("xz", ("1:5-1", "GHSA-5qpq-xqfv-j9pg")),
        "changelog": "2026-01-01 Upstream mentions CVE-2026-0009",
    }
    signed = "linux-signed-amd64 (6.12.2+1)"
    debs = [
        deb(tmp_path, "libexpat1", "2.9-1~deb13u1", {"changelog.Debian": expat}, "expat", "gzip"),
        deb(tmp_path, "linux-image", "6.12.2-1", "linux-image-6", signed),
        deb(tmp_path, "linux-image-6", "6.12.2-1", {"changelog": linux}, signed),
        deb(tmp_path, "xz-utils", "1:5-1+b1", xz, "xz (1:5-1)", "zstd"),
        deb(tmp_path, "quiet", "1", {"changelog": log("quiet", ("1", "Nothing"))}, "", "none"),
        deb(tmp_path, "linked", "1", "absent"),
    ]
    for _ in ("from the packages", "from the cache"):
        assert changelogs.read(debs, tmp_path / "cache").sources == {
            "expat": {"2.9-1~deb13u1": ("CVE-2026-102633", "CVE-2026-77214")},
            "linux": {"6.12.2-1": ("CVE-2026-0002",), "6.12.1-1": ("CVE-2026-0001",)},
            "xz": {"1:5-1": ("GHSA-5qpq-xqfv-j9pg",)},
            "quiet": {},
        }


@pytest.mark.parametrize("size", [0, 100, -150])
def test_a_damaged_package_is_named(tmp_path, size):
    file = deb(tmp_path, "cut", "1", {"changelog": log("cut", ("1", "Nothing"))})
    file.write_bytes(file.read_bytes()[:size])
    with pytest.raises(UserError, match=r"cut\.deb"):
        changelogs.read([file], tmp_path)


def test_the_manifest_lists_a_library_once_for_all_programs_that_contain_it():
    fields = "Version: 1\nArchitecture: amd64\nStatic-Built-Using: go (= 1:1.24~a-1),\n zz (= 2)\n"
    runc = dpkg.control(f"Package: runc\nBuilt-Using: glibc (= 2.41), zz (= 2)\n{fields}")
    assert runc.built_using == (("glibc", "2.41"), ("go", "1:1.24~a-1"), ("zz", "2"))
    packages = (runc, dpkg.control(f"Package: etcd\n{fields}"))
    release = manifest.Manifest(version.parse("1.0.0"), "amd64", 0, "0" * 64, "", {}, packages)
    data = manifest.dump(release)
    assert manifest.load(data) == release and data.count(b"1.24~a") == 1
