"""Rules for values that several keys accept."""

from __future__ import annotations

import re

MAX_KEY_LENGTH = 16 * 1024
"""Longest accepted line of an authorized_keys file (OpenSSH: SSH_MAX_PUBKEY_BYTES)."""

# Compiled on first use, because most boots need none of them.
NAME = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,31}"
_HOSTNAME = r"(?!-)[A-Za-z0-9-]{1,63}(?<!-)(\.(?!-)[A-Za-z0-9-]{1,63}(?<!-))*"
_KEY_TYPE = r"(^|[ \t])(ssh-|ecdsa-|sk-)[a-z0-9@.-]+[ \t]+AAAA[A-Za-z0-9+/=]+([ \t]|$)"
_URL = (
    r"(https?://)(?:[^/@?#\s]*@)?"
    r"((?:[A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\])(?::[0-9]{1,5})?)(?:[/?#].*)?"
)
# Hashes of crypt(5). Any other text in /etc/shadow matches no password.
_HASH = r"[!*]?(\$[A-Za-z0-9]+\$[!-9;-~]+|[./0-9A-Za-z]{13})|[!*]{1,2}"

HOSTNAME_MAX = 64
"""Limit of the kernel (uname(2))."""

MAX_PASSWORD = 512
"""Longest password in bytes (crypt(3): CRYPT_MAX_PASSPHRASE_SIZE)."""


def is_hostname(text: str) -> bool:
    """Return whether this is a hostname of RFC 1123 that the kernel accepts."""
    return len(text) <= HOSTNAME_MAX and re.fullmatch(_HOSTNAME, text) is not None


def is_url(text: str) -> bool:
    """Return whether this is an http or https URL of printable ASCII, perhaps with a user."""
    plain = text.isascii() and text.isprintable() and " " not in text
    return plain and len(text) <= 2048 and re.fullmatch(_URL, text) is not None


def shown_url(text: str) -> str:
    """Return the scheme and host of a URL, because the rest may be secret. Keep other text."""
    match = re.fullmatch(_URL, text)
    return f"{match[1]}{match[2]}" if match else text


def is_hash(text: str) -> bool:
    """Return whether this is a password hash for /etc/shadow."""
    return re.fullmatch(_HASH, text) is not None


def password_fault(text: str) -> str | None:
    """Return why this cannot be a password, without the password itself."""
    if not text:
        return "is empty"
    if len(text.encode()) > MAX_PASSWORD:
        return f"is longer than {MAX_PASSWORD} bytes"
    return None if text.isprintable() else "contains a control character"


def redirecting(key: str, user: str, instead: str) -> str:
    """Return a key that only prints "log in as ``instead``" (cloud-init: DISABLE_USER_OPTS)."""
    match = re.search(_KEY_TYPE, key)
    bare = key[match.start() :].strip() if match else key
    words = f'Please login as the user \\"{instead}\\" rather than the user \\"{user}\\".'
    only = "no-port-forwarding,no-agent-forwarding,no-X11-forwarding"
    return f"{only},command=\"echo '{words}';echo;sleep 10;exit 142\" {bare}"


def keys_in(text: str) -> tuple[tuple[str, ...], int]:
    """Return the public SSH keys in a text, and the number of invalid lines."""
    lines = [line.strip() for line in text.splitlines()]
    candidates = [line for line in lines if line and not line.startswith("#")]
    valid = tuple(
        line
        for line in candidates
        if len(line) <= MAX_KEY_LENGTH and line.isprintable() and re.search(_KEY_TYPE, line)
    )
    return valid, len(candidates) - len(valid)


INSTEAD = "run it in a container, or add it to your recipe"
"""How to install a program although /usr is read-only."""

# Where no file can be written, and why. /bin and similar are links into /usr.
_READ_ONLY = (
    f"is part of the read-only system; put it under /usr/local, /opt, /etc or /var, {INSTEAD}"
)
_NO_FILES = {
    **dict.fromkeys(("usr", "bin", "sbin", "lib", "lib32", "lib64", "libx32"), _READ_ONLY),
    **dict.fromkeys(("proc", "sys", "dev"), "belongs to the kernel"),
    "boot": "contains the boot images and is not mounted yet",
    ".etc": "is part of the /etc overlay; use /etc",
}
# Links of the system, resolved here because no link is followed when a file is written.
_LINKS = (
    ("/var/run", "/run"),
    ("/var/lock", "/run/lock"),
    ("/usr/local", "/var/usrlocal"),
)


def clean_path(text: str) -> str:
    """Normalise an absolute path; raise ``ValueError`` with the reason if no file can be there."""
    if not text.startswith("/"):
        raise ValueError("must start with /")
    if not text.isprintable() or len(text) > 1024:
        raise ValueError("is not a valid path")
    parts = [part for part in text.split("/") if part not in ("", ".")]
    if ".." in parts:
        raise ValueError('must not contain ".."')
    if not parts or any(len(part.encode()) > 255 for part in parts):
        raise ValueError("is not a valid path")
    path = "/" + "/".join(parts)
    for link, target in _LINKS:
        if f"{path}/".startswith(f"{link}/"):
            path = target + path.removeprefix(link)
    if path.removeprefix("/usr").startswith("/lib/systemd/system/"):
        raise ValueError("is part of the read-only system; put units in /etc/systemd/system")
    if reason := _NO_FILES.get(path.split("/")[1]):
        raise ValueError(reason)
    return path


def digest(data: bytes) -> str:
    """Return the SHA-256 of ``data`` in hex."""
    # hashlib would load OpenSSL: 7 ms and 5 MB at every boot.
    from _sha2 import sha256  # type: ignore[import-not-found]

    text: str = sha256(data).hexdigest()
    return text
