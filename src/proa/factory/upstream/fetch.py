"""Download files and short texts from the sites of other projects."""

from __future__ import annotations

import contextlib
import hashlib
import http.client
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from proa.factory import atomic
from proa.factory.debian.snapshot import MirrorError
from proa.progress import WARNING, Report
from proa.wire.errors import UserError

MAX_FILE_BYTES = 1 << 30
_MAX_TEXT_BYTES = 4096
_TEXT_SECONDS = 24 * 3600
_HINT = "check the network, and try again later"


class NotFound(UserError):
    """The site does not have the file."""


class _NoDowngrade(urllib.request.HTTPRedirectHandler):
    """Checksums have no signature, so HTTPS must not lead to plain HTTP."""

    def redirect_request(self, request: urllib.request.Request, *details: Any) -> Any:
        if request.type == "https" and not details[-1].startswith("https://"):
            raise urllib.error.URLError("it redirects to a URL without HTTPS")
        return super().redirect_request(request, *details)


@contextlib.contextmanager
def _opened(url: str) -> Iterator[http.client.HTTPResponse]:
    try:
        with urllib.request.build_opener(_NoDowngrade).open(url, timeout=60) as response:
            yield response
    except urllib.error.HTTPError as error:
        error.close()
        if error.code in (404, 410):
            raise NotFound(f"{url} does not exist") from None
        raise MirrorError(f"cannot download {url}: status {error.code}", hint=_HINT) from None
    except (
        urllib.error.URLError,
        http.client.HTTPException,
        ConnectionError,
        TimeoutError,
    ) as error:
        reason = getattr(error, "reason", error)
        raise MirrorError(f"cannot download {url}: {reason}", hint=_HINT) from None


def file(url: str, sha256: str, target: Path, report: Report) -> None:
    """Download a file. ``target`` appears only if it has this hash."""
    name = url.rpartition("/")[2]
    report(f"downloading {name}")
    with (
        _opened(url) as response,
        atomic.replacement(target, 0o644) as descriptor,
        open(descriptor, "wb", closefd=False) as out,
    ):
        received = hashlib.sha256()
        while chunk := response.read(1 << 20):
            received.update(chunk)
            out.write(chunk)
            if max(out.tell(), response.length or 0) > MAX_FILE_BYTES:
                raise UserError(f"{url} has more than {MAX_FILE_BYTES >> 20} MiB")
        if response.length:
            raise ConnectionError("the connection was closed")
        if received.hexdigest() != sha256:
            raise UserError(
                f"{url} has the sha256 {received.hexdigest()} instead of {sha256}",
                hint="do not use this file unless its authors confirm the new hash",
            )


class Texts:
    """Reads versions and checksums. Like Debian's package lists, they are kept for a day."""

    def __init__(self, caches: Path, report: Report, *, refresh: bool) -> None:
        self._directory = caches / "upstream"
        self._report = report
        self._refresh = refresh

    def read(self, url: str) -> str:
        """Return the text at a URL, or "" if there is none."""
        copy = self._directory / hashlib.sha256(url.encode()).hexdigest()[:16]
        may_use_copy = copy.exists() and not self._refresh
        if may_use_copy and 0 <= time.time() - copy.stat().st_mtime < _TEXT_SECONDS:
            return copy.read_text("ascii", "replace")
        try:
            with _opened(url) as response:
                content = response.read(_MAX_TEXT_BYTES)
        except NotFound:
            content = b""
        except MirrorError as error:
            if not may_use_copy:
                raise
            self._report(f"{WARNING}{error.message}. The release may lack security fixes.")
            return copy.read_text("ascii", "replace")
        self._directory.mkdir(parents=True, exist_ok=True)
        atomic.write(copy, content)
        return content.decode("ascii", "replace")
