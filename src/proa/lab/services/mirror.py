"""A signed Debian mirror on the loopback interface, to which tests and tours upload fixes.

It serves the real trixie-security plus the uploads, and redirects apt to the real mirror for
unchanged packages. Until the first upload, builds get the same packages as from the real one.
"""

from __future__ import annotations

import contextlib
import hashlib
import http.server
import json
import os
import re
import secrets
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from email.utils import formatdate
from http import HTTPStatus
from pathlib import Path
from typing import Any, Literal, Self
from urllib.parse import unquote

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from proa.factory import atomic
from proa.factory.debian import archive
from proa.lab.services import openpgp
from proa.lab.services.repack import Upload, field, repack
from proa.lab.services.upstream import SECURITY, Binary, Upstream
from proa.wire.architecture import HOST
from proa.wire.errors import UserError

INDEX = f"main/binary-{HOST.name}/Packages"

# Packages that are in neither the lab's releases nor the build tools: those for developers, and
# all kernels but the cloud flavour.
_FOR_DEVELOPERS = re.compile(r".*-(dev|doc|dbg|tests|template)|linux-headers-.*")
_OTHER_KERNELS = re.compile(r"linux-image-(?!.*cloud).*")


@dataclass(frozen=True)
class _Suite:
    """The state of trixie-security. ``files`` are the paths that ``index`` lists."""

    index: str
    date: int
    signed: bytes
    files: frozenset[str]


class Mirror:
    """A context manager that serves the mirror. Its files are in ``directory``.

    ``tracker`` is a file in the format of Debian's security tracker, with all fixes so far.
    """

    def __init__(self, directory: Path, caches: Path) -> None:
        self._directory = directory.absolute()
        self._caches = caches
        self.tracker = self._directory / "tracker.json"
        self._key = Ed25519PrivateKey.generate()
        self._changelogs: dict[str, list[str]] = {}
        # For each source: its newest version, and the version that has fixed each vulnerability.
        self._fixed: dict[str, tuple[str, dict[str, str]]] = {}
        self._fault = ""

    def __enter__(self) -> Self:
        self._upstream = Upstream(self._caches)
        (self._directory / "pool").mkdir(parents=True, exist_ok=True)
        (self._directory / "keyring.gpg").write_bytes(openpgp.keyring(self._key))
        # An empty tracker counts as damaged. Version 0 means that Debian was never affected.
        self._track("proa-lab", "0", ["CVE-1999-0000"])
        self._publish(self._upstream.index(SECURITY), self._upstream.date(SECURITY))
        self._server = _Server(self)
        threading.Thread(target=self._server.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def environment(self) -> dict[str, str]:
        """Return the variables that make Proa's commands use this mirror."""
        return {
            "PROA_MIRROR": self._upstream.mirrors.archive,
            "PROA_SECURITY_MIRROR": f"http://127.0.0.1:{self._server.server_port}",
            "PROA_MIRROR_KEYRING": str(self._directory / "keyring.gpg"),
            # The real mirror may be a frozen copy.
            "PROA_ACCEPT_EXPIRED": "1",
            **without_proxy(),
        }

    def upload(
        self,
        source: str,
        *,
        fixes: Sequence[str] = (),
        files: Mapping[str, Mapping[str, bytes]] = {},
    ) -> str:
        """Replace a source package by its next version, and return that version.

        The changelog and the tracker name ``fixes``. ``files`` maps binary packages to the paths
        that they add or replace. Each upload starts from the real packages, so it has the fixes of
        earlier uploads, but not their files.
        """
        real = self._upstream.binaries(source)
        if unknown := sorted(files.keys() - {binary.name for binary in real}):
            names = ", ".join(binary.name for binary in real)
            raise UserError(f"{source} has no package {unknown[0]}", hint=f"it has {names}")
        needed = [package for package in real if package.name in files or _is_needed(package.name)]
        date = max(self._suite.date + 1, int(time.time()))
        upload = self._next_upload(real, fixes, date)
        pool = self._directory / "pool"
        added = [
            repack(self._upstream.download(package), upload, files.get(package.name, {}), pool)
            for package in needed
        ]
        dropped = {
            package.name
            for package in real
            if package in needed or not _is_other_kernel(package.name)
        }
        self._track(*_tracked_as(upload, added), fixes)
        self._replace(dropped, added, date)
        return upload.version

    @contextlib.contextmanager
    def inconsistent(self, fault: Literal["index", "files"] = "index") -> Iterator[None]:
        """Serve an index that does not match InRelease, or none of the files that it lists."""
        if fault not in ("index", "files"):
            raise ValueError(f"the fault is 'index' or 'files', not {fault!r}")
        self._fault = fault
        try:
            yield
        finally:
            self._fault = ""

    def answer(self, path: str) -> bytes | str | None:
        """Return the content at a URL's path, the URL to redirect to, or None if it is missing."""
        suite = self._suite
        name = unquote(path).lstrip("/")
        if name == f"dists/{SECURITY}/InRelease":
            return suite.signed
        if name == f"dists/{SECURITY}/{INDEX}":
            return (suite.index.swapcase() if self._fault == "index" else suite.index).encode()
        if name not in suite.files or self._fault == "files":
            return None
        try:
            return (self._directory / name).read_bytes()
        except FileNotFoundError:
            real = self._upstream.mirrors.security
        if re.match("https?://[^@]+$", real):
            return real + path
        # apt follows no redirect to a file or to a list of mirrors, and drops a password.
        stanzas = suite.index.split("\n\n")
        stanza = next(stanza for stanza in stanzas if field(stanza, "Filename") == name)
        return self._upstream.download(Binary(stanza, real)).read_bytes()

    def _next_upload(self, real: Sequence[Binary], fixes: Sequence[str], date: int) -> Upload:
        source, version = real[0].source
        entries = self._changelogs.setdefault(source, [])
        # Caches outlive this mirror, and apt assumes that a version always has the same content.
        suffix = f"+lab{len(entries) + 1}.{secrets.token_hex(2)}"
        entries.insert(0, _changelog_entry(source, version + suffix, fixes, date))
        replaces = frozenset({version, *(field(binary.stanza, "Version") for binary in real)})
        return Upload(source, version + suffix, suffix, replaces, "".join(entries))

    def _replace(self, dropped: set[str], added: Sequence[str], date: int) -> None:
        before = self._suite
        stanzas = filter(None, before.index.strip().split("\n\n"))
        kept = [stanza for stanza in stanzas if field(stanza, "Package") not in dropped]
        self._publish("".join(f"{stanza}\n\n" for stanza in [*kept, *added]), date)
        for name in before.files - self._suite.files:
            (self._directory / name).unlink(missing_ok=True)

    def _publish(self, index: str, date: int) -> None:
        text = release_file(SECURITY, index, formatdate(date, usegmt=True))
        files = frozenset(re.findall(r"^Filename: (.+)$", index, re.MULTILINE))
        self._suite = _Suite(index, date, openpgp.clearsign(self._key, text), files)

    def _track(self, source: str, version: str, fixes: Sequence[str]) -> None:
        fixed = dict.fromkeys(fixes, version) | self._fixed.get(source, ("", {}))[1]
        self._fixed[source] = version, fixed
        document = {name: _issues(*known) for name, known in self._fixed.items() if known[1]}
        atomic.write(self.tracker, json.dumps(document, indent=2).encode())


def without_proxy() -> dict[str, str]:
    """Return the variable that keeps apt from using a proxy for the loopback interface."""
    return {"no_proxy": f"127.0.0.1,{os.environ.get('no_proxy', '')}".rstrip(",")}


def release_file(suite: str, index: str, date: str) -> str:
    """Return the Release file of a suite whose only package index is ``index``."""
    content = index.encode()
    return (
        f"Origin: Debian\nLabel: Proa lab\nSuite: {suite}\nCodename: {suite}\nDate: {date}\n"
        f"Architectures: {HOST.name}\nComponents: main\n"
        f"SHA256:\n {hashlib.sha256(content).hexdigest()} {len(content)} {INDEX}\n"
    )


def _is_other_kernel(name: str) -> bool:
    return bool(_OTHER_KERNELS.fullmatch(name))


def _is_needed(name: str) -> bool:
    return not (_FOR_DEVELOPERS.fullmatch(name) or _is_other_kernel(name))


def _changelog_entry(source: str, version: str, fixes: Sequence[str], date: int) -> str:
    changes = "".join(f"  * Fix {name}.\n" for name in fixes) or "  * Fix a regression.\n"
    return (
        f"{source} ({version}) {SECURITY}; urgency=high\n\n{changes}\n"
        f" -- Proa lab <lab@example.invalid>  {formatdate(date).replace('-0000', '+0000')}\n\n"
    )


def _tracked_as(upload: Upload, stanzas: Sequence[str]) -> tuple[str, str]:
    """Return the tracker's name and version of an upload. Signed kernels are under ``linux``."""
    kernel = re.search(r"^Built-Using: linux \(= (.+?)\)", "\n".join(stanzas), re.MULTILINE)
    return ("linux", kernel[1]) if kernel else (upload.source, upload.version)


def _issues(newest: str, fixed: Mapping[str, str]) -> dict[str, Any]:
    state = {"status": "resolved", "repositories": {SECURITY: newest}, "urgency": "high"}
    return {
        name: {
            "description": "A made-up vulnerability.",
            "releases": {archive.SUITE: state | {"fixed_version": version}},
        }
        for name, version in fixed.items()
    }


class _Server(http.server.ThreadingHTTPServer):
    def __init__(self, mirror: Mirror) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.mirror = mirror


class _Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: _Server

    def handle(self) -> None:
        # apt hangs up when a file is not what it expects.
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        answer = self.server.mirror.answer(self.path)
        body = answer if isinstance(answer, bytes) else b""
        if isinstance(answer, str):
            self.send_response(HTTPStatus.FOUND)
            self.send_header("Location", answer)
        else:
            self.send_response(HTTPStatus.NOT_FOUND if answer is None else HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
