"""Choose and make the payloads that are published with a release."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from proa.factory import atomic, publish
from proa.factory.publish import Route
from proa.factory.signing.targets import variant_directory
from proa.progress import Progress, Report
from proa.release.part import SYSTEM, Part
from proa.wire import words
from proa.wire.errors import ErrorKind, UserError


@dataclass(frozen=True)
class PayloadOptions:
    """Which payloads a release gets."""

    deltas: int = 3
    """How many of the latest versions get a delta."""
    origins: tuple[str, ...] = ()
    """Further versions that get a delta."""
    full: bool = True
    """Whether to make the full payload."""
    enabled: bool = True
    """If False, no payload is made."""
    directory: Path | None = None
    """Where to keep the payloads. Those that are already there are used."""


def check_origins(part: Part, options: PayloadOptions) -> None:
    """Raise :class:`UserError` unless all ``options.origins`` are published."""
    if not options.origins:
        return
    published = publish.listed(part.workspace.directory)
    available = {release.version for release in published if not release.withdrawn}
    for origin in options.origins:
        if origin not in available:
            message = f"--from: {origin} is not published, or withdrawn"
            hint = "`proa repo list` shows the published versions"
            raise UserError(message, hint=hint, kind=ErrorKind.USAGE)


def missing_routes(part: Part, version: str, options: PayloadOptions) -> list[Route]:
    """Return the routes of the payloads that the repository lacks."""
    if not options.enabled:
        return []
    lost = part.workspace.lost(part.extension)
    published = publish.without_lost_files(publish.listed(part.destination), lost, version)
    routes = publish.routes(
        part.source, part.destination, published, options.deltas, options.full, options.origins
    )
    return list(routes)


def title(route: Route, version: str, extension: str = SYSTEM) -> str:
    """Return a name like ``Delta from 1.0.0 to 1.1.0``."""
    text = f"Full payload of {version}"
    if route.origin:
        text = f"Delta from {route.origin} to {version}"
    prefix = extension or route.target
    return f"{prefix}: {text}" if prefix else text


@dataclass(frozen=True)
class PayloadMaker:
    """Makes the payloads of one part of a release."""

    part: Part
    version: str
    options: PayloadOptions
    scratch: Path
    """An empty directory. It must exist until the payloads are published."""
    cache_dir: Path
    progress: Progress

    def provide(self, route: Route) -> Path:
        """Return the file of a payload. An intact one from an earlier run is not made again."""
        part = self.part
        with self.progress.step(title(route, self.version, part.extension)) as step:
            kept = self._kept_file(route)
            if kept and publish.is_usable(kept, route, part.source, part.destination):
                step.text += f": {words.size(kept.stat().st_size)}, made earlier"
                return kept
            payload = self._make(route, step.report)
            if kept:
                kept.parent.mkdir(parents=True, exist_ok=True)
                atomic.copy(payload, kept, accept=lambda _: None)
            step.text += f": {words.size(payload.stat().st_size)}"
        return payload

    def _kept_file(self, route: Route) -> Path | None:
        """Return where a payload is kept for the next run, if anywhere."""
        part = self.part
        if self.options.directory:
            return publish.kept_file(self.options.directory, self.version, route, part.extension)
        variant = variant_directory(part.source, route.target)
        return part.workspace.payload_file(variant, route.origin)

    def _make(self, route: Route, report: Report) -> Path:
        part = self.part
        if route.origin:
            for extension in {SYSTEM, part.extension}:
                part.workspace.provide_release(extension, route.origin, report, route.source)
        return publish.make_for(
            route,
            release=part.release,
            repo=part.workspace.directory,
            scratch=self.scratch,
            cache=self.cache_dir,
            report=report,
            extension=part.extension,
        )
