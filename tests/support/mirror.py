"""Serve a small, signed Debian archive that tests can change."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import http.server
import os
import subprocess
import threading
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from proa.factory.debian import archive
from proa.lab.services import openpgp
from proa.lab.services.mirror import INDEX, release_file, without_proxy


@dataclass(frozen=True)
class Package:
    """A package with one file. ``fields`` are more lines of its control file."""

    name: str
    version: str
    fields: str = ""
    suite: str = archive.SUITE

    @property
    def control(self) -> str:
        """The content of its control file."""
        lines = [f"Package: {self.name}", f"Version: {self.version}", *self.fields.splitlines()]
        lines += ["Architecture: all", "Maintainer: A <a@b.example>", "Description: tiny"]
        return "".join(f"{line}\n" for line in lines)


@dataclass(frozen=True)
class Mirror:
    """An archive in ``root`` with small packages. Its signing key is in ``home``.

    It is served at ``url``.
    """

    root: Path
    home: Path
    url: str

    @property
    def mirrors(self) -> archive.Mirrors:
        """The archive's address, as builds need it."""
        return archive.Mirrors(self.url, self.url)

    @property
    def keyring(self) -> str:
        """The file with the archive's public key."""
        return str(self.home / "keyring.gpg")

    def publish(self, version: str, date: str) -> None:
        """Publish all suites again, with only this version of ``tiny`` in the stable suite."""
        self.offer([Package("tiny", version)], date)

    def offer(self, packages: Sequence[Package], date: str) -> None:
        """Publish all suites again, with only these packages. Old files stay in the pool."""
        for suite in (*archive.SUITES, archive.BACKPORTS):
            stanzas = (self._stanza(package) for package in packages if package.suite == suite)
            self._suite(suite, "".join(stanzas), date)

    def environment(self) -> dict[str, str]:
        """Return the variables that make Proa use this archive."""
        urls = dict.fromkeys(("PROA_MIRROR", "PROA_SECURITY_MIRROR"), self.url)
        return {**urls, "PROA_MIRROR_KEYRING": self.keyring, **without_proxy()}

    def _stanza(self, package: Package) -> str:
        name = f"pool/{package.name}_{package.version.rpartition(':')[2]}_all.deb"
        if not (self.root / name).exists():
            self._make_package(package, self.root / name)
        content = (self.root / name).read_bytes()
        digest = hashlib.sha256(content).hexdigest()
        return f"{package.control}Filename: {name}\nSize: {len(content)}\nSHA256: {digest}\n\n"

    def drop(self, version: str) -> None:
        """Delete a package from the pool, like archives do with old versions."""
        (self.root / f"pool/tiny_{version}_all.deb").unlink()

    def _suite(self, suite: str, index: str, date: str) -> None:
        path = self.root / "dists" / suite
        (path / INDEX).parent.mkdir(parents=True, exist_ok=True)
        (path / INDEX).write_text(index)
        release = release_file(suite, index, date)
        (path / "Release").write_text(release)
        key = Ed25519PrivateKey.from_private_bytes((self.home / "key").read_bytes())
        (path / "InRelease").write_bytes(openpgp.clearsign(key, release))

    def _make_package(self, package: Package, target: Path) -> None:
        tree = self.home / target.stem
        files: Mapping[str, str] = {
            "DEBIAN/control": package.control,
            f"usr/share/{package.name}/version": package.version,
        }
        for name, text in files.items():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            (tree / name).write_text(text)
        target.parent.mkdir(exist_ok=True)
        subprocess.run(
            ["dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, target],
            env={**os.environ, "SOURCE_DATE_EPOCH": "1"},
            check=True,
            capture_output=True,
        )


class _Quiet(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_: object) -> None:
        pass


@contextlib.contextmanager
def served(root: Path) -> Iterator[str]:
    """Serve the directory ``root`` on the loopback interface; yield its URL."""
    handler = functools.partial(_Quiet, directory=str(root))
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@contextlib.contextmanager
def create(directory: Path) -> Iterator[Mirror]:
    """Create an empty archive and its key in ``directory``."""
    root, home = directory / "archive", directory / "gpg"
    root.mkdir(parents=True)
    home.mkdir(mode=0o700)
    key = Ed25519PrivateKey.generate()
    (home / "key").write_bytes(key.private_bytes_raw())
    (home / "keyring.gpg").write_bytes(openpgp.keyring(key))
    with served(root) as url:
        yield Mirror(root, home, url)
