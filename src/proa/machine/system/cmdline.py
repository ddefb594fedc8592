"""Which kernel arguments the owner of a machine may set."""

from __future__ import annotations

import re

_RESERVED = (
    (r"usrhash|proa\..*|initrd|rdinit|init|root|--", "belongs to Proa"),
    (
        r"panic|systemd\.unit|emergency|rescue|single|[1sS]",
        "would keep the machine from rolling back after a mistake",
    ),
    (
        # The new source may lack this argument, and the machine would change back and forth.
        r"ds|cloud.config.url|(coreos|flatcar|ignition)\.(config\.url|oem\.id|platform\.id)",
        "would change where the machine's configuration comes from",
    ),
)
# GRUB passes quotes and backslashes on with escapes. The initrd finds usrhash= anywhere.
_ARGUMENT = r"""(?!-|.*(["'\\$`]|usrhash=))[!-~]+"""


def checked(argument: str) -> str:
    """Return a kernel argument, or raise :class:`ValueError` with the reason against it."""
    for names, reason in _RESERVED:
        if re.fullmatch(names, argument.partition("=")[0]):
            raise ValueError(reason)
    if not re.fullmatch(_ARGUMENT, argument):
        raise ValueError("is not one word like NAME=VALUE, in ASCII and without quotes, \\ or $")
    return argument
