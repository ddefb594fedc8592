"""Names of devices. They stay as written, because only the machine knows which disks they are."""

from __future__ import annotations

import re
from collections.abc import Mapping

from proa.machine.cloudconfig.document import printable
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.types import TEXT, accepts, mapping_of

MAX_ITEMS = 256
"""Largest number of entries in a list: each of them makes the boot run several programs."""

Aliases = Mapping[str, str]
"""alias → device. These are not keys, so ``-`` and ``_`` differ."""

_PATH = r"/dev(/[A-Za-z0-9_+@=,:%#.\\-]+)+"
SHORT = (
    r"(x?[shv]d[a-z]{1,3}[0-9]*|nvme[0-9]+n[0-9]+(p[0-9]+)?|mmcblk[0-9]+(p[0-9]+)?|sr[0-9]+)"
    r"(\.[0-9]+)?"
)
FROM_CLOUD = r"(ephemeral[0-9]*|ebs[0-9]+|ami|root|swap)(\.[0-9]+)?"
SYSTEM_DEVICE = (
    r"/dev/(disk/by-(part)?label/(root|oem|usr-[ab]|esp|efi-system)|(md|mapper)/(root|usr.*)"
    r"|disk/by-id/coreos-boot-disk.*)"
)
FOR_THE_SYSTEM = "to mirror or encrypt the system, use proa-install --mirror and --encrypt"
_STABLE = "use /dev/disk/by-id/…, which is the same disk at every boot"


def device_path(value: Value, aliases: Aliases) -> str | None:
    """Return the path of a device, with ``.N`` for its partition N."""
    text = value.text() or ""
    stem, dot, number = text.rpartition(".")
    if text in aliases:
        return aliases[text]
    if dot and re.fullmatch(r"[0-9]{1,3}", number) and stem in aliases:
        return f"{aliases[stem]}.{number}"
    if re.fullmatch(SHORT, text):
        return f"/dev/{text}"
    if re.fullmatch(_PATH, text) and ".." not in text.split("/") and "." not in text.split("/"):
        return text
    if re.fullmatch(FROM_CLOUD, text):
        value.advise(f'"{text}" is a name that only the cloud knows; ignored; {_STABLE}')
    else:
        value.reject(f'"{printable(text)}" is not a device like /dev/disk/by-id/…')
    return None


def warn_unstable(value: Value, device: str) -> None:
    if not device.startswith(("/dev/disk/", "/dev/md/", "/dev/mapper/")):
        message = f"{value.key}: {printable(device)} may be another disk at the next boot"
        value.warn(f"{message}; {_STABLE}")


def bounded[T](value: Value, entries: tuple[T, ...]) -> tuple[T, ...]:
    if len(entries) > MAX_ITEMS:
        value.reject(f"has more than {MAX_ITEMS} entries")
    return entries[:MAX_ITEMS]


ALIASES = mapping_of(TEXT, accepts(TEXT)(lambda value: device_path(value, {}))).then(bounded)
