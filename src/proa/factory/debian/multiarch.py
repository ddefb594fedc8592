"""Split a request for several architectures into one for each. Pure functions."""

from __future__ import annotations

import dataclasses

from proa.factory.debian.lock import Lock
from proa.factory.debian.resolve import Request

_ONLY_FOR = {
    "amd64-microcode": "amd64",
    "intel-microcode": "amd64",
    "linux-signed-amd64": "amd64",
    "linux-signed-arm64": "arm64",
}


def split(whole: Request) -> list[Request]:
    """Return a request for each architecture, with its share of the old lock and of the holds."""
    return [_with_rules(part, whole) for part in (whole, *whole.foreign)]


def _with_rules(part: Request, whole: Request) -> Request:
    old = whole.old.parts.get(part.architecture) if whole.old else None
    elsewhere = {source for source, name in _ONLY_FOR.items() if name != part.architecture}
    if whole.old and old:
        elsewhere |= _sources(whole.old) - _sources(old)
    is_new = whole.old is not None and old is None
    only = None
    if whole.only is not None and not is_new:
        only = tuple(source for source in whole.only if source not in elsewhere)
    holds = {source: at for source, at in whole.holds.items() if source not in elsewhere}
    return dataclasses.replace(part, old=old, only=only, holds=holds, foreign=())


def _sources(content: Lock) -> set[str]:
    return {package.source for package in content.everything}
