"""Variants: the builds of one version for each processor and kernel: ARCHITECTURE-FLAVOUR.

The default variant of a version is published as ``VERSION/FILE``, where machines that do not know
variants look. The others are ``VERSION/VARIANT.FILE``, in the same signed metadata.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable

from proa.wire.architecture import AMD64, ARCHITECTURES

CLOUD = "cloud"
GENERIC = "generic"
FLAVOURS = (CLOUD, GENERIC)
ALL = tuple(f"{name}-{flavour}" for name in ARCHITECTURES for flavour in FLAVOURS)
NAME = re.compile(r"[a-z][a-z0-9]{0,15}-[a-z]{1,16}")
# The file in which a /usr names its variant.
FILE = "/usr/share/proa/variant"

_KERNEL = re.compile(f"[0-9].*-({'|'.join(ARCHITECTURES)})")


def of_kernel(release: str) -> str:
    """Return the variant with a kernel such as ``6.12.9-cloud-amd64``; "" if it is not Debian's."""
    match = _KERNEL.fullmatch(release)
    return of(match[1], release) if match else ""


def of(architecture: str, kernel: str) -> str:
    """Return the variant with an architecture and a kernel release."""
    return f"{architecture}-{CLOUD if '-cloud-' in kernel else GENERIC}"


def architecture(name: str) -> str:
    """Return the architecture of a variant."""
    return name.partition("-")[0]


def qualified(name: str, architecture: str) -> str:
    """Return what an extension or an image is called for an architecture, such as nfs-arm64."""
    return name if architecture == AMD64.name else f"{name}-{architecture}"


def unqualified(name: str, architecture: str) -> str:
    """Reverse :func:`qualified`."""
    return name.removesuffix(qualified("", architecture))


def flavour(name: str) -> str:
    """Return the flavour of a variant."""
    return name.partition("-")[2]


def choose(own: str, available: Collection[str]) -> str:
    """Return the variant that a machine with the variant ``own`` installs, or "" if none fits.

    The generic kernel can replace the cloud kernel, because it has all its drivers.
    """
    if own in available:
        return own
    generic = f"{architecture(own)}-{GENERIC}"
    return generic if generic in available else ""


def file_name(variant: str, file: str) -> str:
    """Return the published name of a variant's file. The default variant is ""."""
    return f"{variant}.{file}" if variant else file


def split(name: str) -> tuple[str, str]:
    """Return the variant and the file of a published name. This reverses :func:`file_name`."""
    variant, _, file = name.partition(".")
    # A delta's name, from-HASH.payload, can look like a variant's.
    return (variant, file) if NAME.fullmatch(variant) and "." in file else ("", name)


def path(version: str, variant: str, file: str) -> str:
    """Return the path of a variant's file in the signed metadata."""
    return f"{version}/{file_name(variant, file)}"


def file_of(path: str) -> str:
    """Return the file in a path of the signed metadata, without version and variant."""
    return split(path.partition("/")[2])[1]


def predecessor(name: str, old: Collection[str], new: Collection[str]) -> str:
    """Return the variant among ``old`` whose machines update to the variant ``name``, or ""."""
    if name in old:
        return name
    return next((candidate for candidate in old if choose(candidate, new) == name), "")


def others(targets: Iterable[str], version: str) -> list[str]:
    """Return the variants of a version besides the default one, from the paths of all targets."""
    start = f"{version}/"
    pairs = (split(path.removeprefix(start)) for path in targets if path.startswith(start))
    return sorted({name for name, _ in pairs if name})
