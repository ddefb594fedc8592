"""cloud-init's keys for sshd: ``ssh_pwauth``, ``ssh_keys`` and others."""

from __future__ import annotations

import re
from collections.abc import Callable

from proa.machine.cloudconfig.document.parse import Items, unbase64
from proa.machine.cloudconfig.document.reader import Value
from proa.machine.cloudconfig.document.table import Ignored, Key, Section, Type
from proa.machine.cloudconfig.document.types import (
    FLAG,
    accepts,
    always,
    keys_of,
    matching,
    one_of,
    table,
    words_of,
)
from proa.machine.cloudconfig.document.values import keys_in
from proa.wire.record import dataclass, field

KINDS = ("rsa", "ecdsa", "ed25519")

IMAGE_KINDS = ("ed25519", "ecdsa")
"""The types of host keys that the image creates at the first boot and sshd uses by default."""

MAX_HOST_KEY = 16 * 1024


@dataclass(frozen=True)
class HostKey:
    kind: str
    private: str | None = field(default=None, repr=False)
    public: str | None = field(default=None, repr=False)
    certificate: str | None = field(default=None, repr=False)


@dataclass(frozen=True)
class Ssh:
    password_login: bool | None = None
    """Whether sshd accepts passwords; ``None`` is the image's default, which is no."""
    host_keys: tuple[HostKey, ...] = ()
    make_keys: tuple[str, ...] = ()
    delete_keys: bool | None = None
    """Whether host keys are replaced once; ``None``: if the disk is a copy of another machine's."""
    print_keys: bool = False
    root_login: bool = False
    """Whether root accepts the default user's keys too."""
    cloud_keys: bool = True
    """Whether the cloud's keys are used."""


_PEM = (
    r"-----BEGIN ([A-Z]+ )?PRIVATE KEY-----\n[A-Za-z0-9+/=\n:, -]+\n"
    r"-----END ([A-Z]+ )?PRIVATE KEY-----"
)


def _is_public(text: str, signed: bool = False) -> bool:
    is_certificate = re.match(r"[a-z0-9@.-]+-cert-v[0-9]+@openssh\.com ", text) is not None
    valid, invalid = keys_in(text)
    return not invalid and len(valid) == 1 and is_certificate == signed


def _key_file(valid: Callable[[str], object], expected: str) -> Type[str]:
    checked = matching(lambda text: valid(text.strip()), expected, secret=True)
    return checked.then(lambda _, text: f"{text.strip()}\n")


_PRIVATE = _key_file(
    lambda text: len(text) <= MAX_HOST_KEY and re.fullmatch(_PEM, text),
    "a private key (-----BEGIN … PRIVATE KEY-----)",
)
_PUBLIC = _key_file(_is_public, "a public SSH key")
_SIGNED = _key_file(lambda text: _is_public(text, signed=True), "an SSH certificate")


class HostKeys(Section):
    rsa_private = ecdsa_private = ed25519_private = Key(_PRIVATE, None, "host key in `/etc/ssh`")
    rsa_public = ecdsa_public = ed25519_public = Key(_PUBLIC, None, "derived if it is missing")
    rsa_certificate = ecdsa_certificate = ed25519_certificate = Key(_SIGNED, None, "certificate")
    dsa_private = dsa_public = dsa_certificate = Ignored("sshd no longer supports DSA keys")


def _host_keys(keys: HostKeys) -> tuple[HostKey, ...]:
    host_keys = []
    values = keys.values()
    for kind in KINDS:
        private = values.get(f"{kind}_private")
        public = values.get(f"{kind}_public")
        certificate = values.get(f"{kind}_certificate")
        if public and not private:
            keys.at(f"{kind}_public").advise(f"is ignored: there is no {kind}_private")
        if private or certificate:
            public = (public or public_part(private)) if private else None
            host_keys.append(HostKey(kind, private, public, certificate))
    return tuple(host_keys)


@accepts(keys_of(HostKeys))
def _only_host_keys(value: Value) -> tuple[HostKey, ...] | None:
    if isinstance(value.node, Items):
        value.reject("must be a mapping of host keys; for logins, use ssh_authorized_keys")
        return None
    return table(HostKeys, _host_keys).read(value)


@accepts(FLAG, one_of("unchanged"))
def _password_login(value: Value) -> bool | None:
    word = (value.text() or "").strip().lower()
    return None if word in ("unchanged", "") else FLAG.read(value.part(word))


class ConsoleKeys(Section):
    emit_keys_to_console = Key(FLAG, False, "prints the host keys; cloud-init does so by default")


_NO_FINGERPRINTS = "fingerprints of users' keys are never printed"


class SshKeys(Section):
    ssh_pwauth = Key(_password_login, None, "allows login with a password; off by default")
    ssh_keys = Key(_only_host_keys, (), "host keys")
    ssh_genkeytypes = Key(words_of(one_of(*KINDS)), (), "types of host keys to create")
    ssh_deletekeys = Key(
        FLAG, None, "creates new host keys once; by default, only on a copied disk"
    )
    ssh = Key(keys_of(ConsoleKeys), None, "other settings")
    disable_root = Key(FLAG, True, "`false` gives root the default user's SSH keys")
    allow_public_ssh_keys = Key(FLAG, True, "uses the cloud's SSH keys", safe=bool)
    no_ssh_fingerprints = Key(always(True, _NO_FINGERPRINTS), True, "`false` is ignored")
    ssh_quiet_keygen = Key(FLAG, True, "no effect: creating host keys never prints anything")
    disable_root_opts = Ignored("root has no keys unless disable_root is false")
    ssh_publish_hostkeys = Ignored("host keys are not sent to the cloud")
    ssh_fp_console_blacklist = authkey_hash = Ignored(_NO_FINGERPRINTS)
    ssh_key_console_blacklist = Ignored("either all host keys are printed, or none")


def read_ssh(keys: SshKeys) -> Ssh:
    return Ssh(
        password_login=keys.ssh_pwauth,
        host_keys=keys.ssh_keys,
        make_keys=keys.ssh_genkeytypes,
        delete_keys=keys.ssh_deletekeys,
        print_keys=keys.ssh is not None and keys.ssh.emit_keys_to_console,
        root_login=not keys.disable_root,
        cloud_keys=keys.allow_public_ssh_keys,
    )


def public_part(private: str) -> str | None:
    """Return the public key in a private key of OpenSSH's format (PROTOCOL.key)."""
    lines = private.strip().splitlines()
    data = unbase64("".join(lines[1:-1])) or b""
    magic = b"openssh-key-v1\0"
    if not data.startswith(magic):
        return None
    at = len(magic)
    fields = []
    for index in range(5):  # cipher, kdf, its options, how many keys, the public one
        number = int.from_bytes(data[at : at + 4], "big")
        at += 4
        if index != 3:
            fields.append(data[at : at + number])
            at += number
    blob = fields[-1]
    name = blob[4 : 4 + int.from_bytes(blob[:4], "big")]
    if at > len(data) or not re.fullmatch(rb"(ssh|ecdsa)-[a-z0-9-]{1,40}", name):
        return None
    import base64  # few documents have host keys

    return f"{name.decode()} {base64.b64encode(blob).decode()}\n"
