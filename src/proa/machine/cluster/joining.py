"""Join a cluster: create this machine's key, and get a certificate for it from ``proa serve``."""

from __future__ import annotations

import contextlib
import json
import shutil
import socket
import ssl
import tempfile
import threading
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from typing import Any
from urllib.parse import urlsplit

from proa.machine.system import FetchError, http, kubernetes
from proa.machine.system.assignments import assignments
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.etcd_settings import AUTHORITY, CERTIFICATE, KEY
from proa.machine.system.machine import System
from proa.machine.system.openssl import openssl
from proa.machine.system.tls import client_context
from proa.wire import join
from proa.wire.join import Answer, JoinError, Request

DIRECTORY = "/var/lib/proa/cluster"
_ANSWER = f"{DIRECTORY}/joined.json"
_SETTINGS = "/etc/proa/cluster.conf"  # written by cloud-config

_REASONS = {
    403: "the part of the join URL after # is wrong",
    404: "the update server does not know this join token",
    409: "the join token has no uses left",
    410: "the join token has expired or was revoked",
    423: "this machine was expelled from the cluster",
}
_SAVING = threading.Lock()
_HINT = "create a new token with `proa cluster token`"


class NoControlPlane(MachineError):
    """A document is from a machine of this cluster whose signature does not count."""


@dataclass(frozen=True)
class Settings:
    """``url`` is the join URL without the secret. ``address`` is "" unless the owner set it.

    With ``certificates_only``, local programs need a certificate too.
    """

    url: str
    secret: str
    address: str = ""
    certificates_only: bool = False


def read_settings(system: System) -> Settings | None:
    """Return the settings from the cloud-config, or None if this machine is in no cluster.

    Only root can read them.
    """
    try:
        values = assignments(system.path(_SETTINGS).read_text())
    except FileNotFoundError:
        return None
    url, _, secret = values.get("JOIN", "").partition("#")
    # Pods in the host's network are local programs, too.
    only = values.get("CERTIFICATES_ONLY") == "true" or kubernetes.is_enabled(system)
    return Settings(url, secret, values.get("ADDRESS", ""), only) if url else None


def joined(system: System) -> Answer | None:
    """Return the answer with which this machine has joined, or None. This needs root."""
    try:
        answer = join.load_answer(system.path(_ANSWER).read_bytes())
    except FileNotFoundError:
        return None
    except JoinError:  # the machine joins again with its key, and keeps its name
        return None
    # Older releases also saved answers without members. The agent finds them again.
    return answer if answer.members else replace(answer, members={answer.name: answer.address})


def ask(
    system: System, settings: Settings, address: str = "", members: Collection[str] = ()
) -> Answer:
    """Ask the server to let this machine join, or to renew its certificate.

    ``members`` tells the server the names of the current members. Without an ``address``, it is the
    one from which this machine reaches the server. Raises :class:`MachineError` if the server
    refuses or does not answer.
    """
    request = Request(
        name=socket.gethostname().partition(".")[0],
        address=address or own_address(settings),
        machine_id=system.text("/etc/machine-id"),
        public_key=public_key(system),
        number=next_number(system, "requests"),
        members=tuple(members),
    )
    body = join.dump(request)
    signature = join.sign(settings.secret, body)
    headers = {join.SIGNATURE: signature, join.KEY_SIGNATURE: key_signature(system, body)}
    try:
        with http.request("POST", settings.url, headers, body, seconds=15) as response:
            content = response.read(join.MAX_BYTES)
            signed = response.headers.get(join.SIGNATURE.lower(), "")
    except FetchError as error:
        if error.status in _REASONS:
            raise MachineError(Code.UNEXPECTED, _REASONS[error.status], _HINT) from None
        raise MachineError(Code.SERVER_UNREACHABLE, str(error)) from None
    place = http.shown(settings.url)
    if not join.is_signed(signed, settings.secret, signature.encode(), content):
        message = f"{place}: the answer is not from the server of this token"
        raise MachineError(Code.BAD_ANSWER, message)
    try:
        answer = join.load_answer(content)
    except JoinError as error:
        raise MachineError(Code.BAD_ANSWER, f"{place}: {error}") from None
    before = joined(system)
    if before is not None and before.authority != answer.authority:
        message = f"this machine belongs to another cluster {before.cluster}"
        raise MachineError(Code.UNEXPECTED, message, f"to change clusters, delete {DIRECTORY}")
    return answer


def renew(system: System, settings: Settings, address: str, members: Collection[str]) -> Answer:
    """Save a new certificate, and return the server's answer. The arguments are those of `ask`.

    This machine keeps its name and its list of members: the server may have lost its records.
    """
    with _SAVING:
        answer = ask(system, settings, address, members)
        before = joined(system) or answer
        save_certificates(system, answer)
        save(system, replace(before, address=answer.address, certificate=answer.certificate))
    return answer


def save_members(system: System, members: Mapping[str, str]) -> None:
    """Save the addresses of the members by name, unless one of them is invalid."""
    with _SAVING, contextlib.suppress(JoinError):
        before = joined(system)
        if before is not None and members and members != before.members:
            save(system, join.load_answer(join.dump(replace(before, members=members))))


def save_certificates(system: System, answer: Answer) -> None:
    """Save this machine's certificate and that of the authority."""
    system.files.replace(system.path(AUTHORITY), answer.authority)
    system.files.replace(system.path(CERTIFICATE), answer.certificate)


def save(system: System, answer: Answer) -> None:
    """Save the answer, which means that this machine has joined."""
    system.files.replace(system.path(_ANSWER), json.dumps(json.loads(join.dump(answer)), indent=1))


def tls(system: System, protocol: str = "http/1.1") -> ssl.SSLContext:
    """Return a context for connections to members of the cluster."""
    context = client_context(*map(system.path, (AUTHORITY, CERTIFICATE, KEY)))
    context.set_alpn_protocols([protocol])
    return context


def next_number(system: System, counter: str) -> int:
    """Increase a counter of messages, and return it."""
    path = system.path(f"{DIRECTORY}/{counter}")
    # A disk from a backup has an old counter. The time lets it catch up at once.
    number = max(int(path.read_text()) + 1 if path.exists() else 1, int(system.now() * 1000))
    system.files.replace(path, str(number))
    return number


def public_key(system: System) -> str:
    """Return this machine's public key. Create the key if there is none."""
    key = system.path(KEY)
    if not key.exists():
        key.parent.mkdir(parents=True, exist_ok=True)
        # Only etcd can read the files in this directory.
        shutil.chown(key.parent, group="etcd")
        key.parent.chmod(0o750)
        made = openssl("genpkey", "-algorithm", "EC", "-pkeyopt", "ec_paramgen_curve:P-256")
        system.files.replace(key, made)
    return openssl("pkey", "-in", str(key), "-pubout").decode()


def key_signature(system: System, message: bytes) -> str:
    """Return this machine's signature of a message for the server."""
    return openssl("dgst", "-sha256", "-sign", str(system.path(KEY)), stdin=message).hex()


def _signers(system: System) -> list[str]:
    """Return the only machines whose signatures count, or none if those of all machines do.

    What is signed runs as root, so a worker of Kubernetes could take over its control planes.
    """
    return system.text(kubernetes.SIGNERS).split() if kubernetes.is_enabled(system) else []


def may_sign(system: System) -> bool:
    """Return whether other machines accept the signature of this one."""
    signers = _signers(system)
    answer = joined(system)
    return not signers or (answer is not None and answer.name in signers)


def sign(system: System, document: Mapping[str, object]) -> str:
    """Return a document with the signature of this machine."""
    if not may_sign(system):
        message = "in a cluster with Kubernetes, only a control plane can do this"
        raise MachineError(Code.UNEXPECTED, message, "`sudo proactl kubernetes status` names them")
    signer = ("-signer", str(system.path(CERTIFICATE)), "-inkey", str(system.path(KEY)))
    options = ("-sign", "-binary", "-nodetach", "-outform", "PEM", "-md", "sha256")
    return openssl("cms", *options, *signer, stdin=json.dumps(document).encode()).decode()


def verify(system: System, signed: str, *, any_signer: bool = False) -> Any:
    """Return a document that a machine of this cluster has signed, or raise MachineError.

    With ``any_signer``, a worker of Kubernetes may have signed it, so it must not be applied.
    """
    # By default, openssl also trusts the authorities of the web.
    authority = ("-CAfile", str(system.path(AUTHORITY)), "-no-CApath", "-no-CAstore")
    # The certificate was valid when it was used, and may have expired since.
    options = ("-verify", "-binary", "-inform", "PEM", "-purpose", "any", "-no_check_time")
    command = ("cms", *options, *authority)
    signers = _signers(system)
    if any_signer or not signers:
        return json.loads(openssl(*command, stdin=signed.encode()))
    with tempfile.NamedTemporaryFile() as certificate:
        content = openssl(*command, "-signer", certificate.name, stdin=signed.encode())
        subject = openssl("x509", "-noout", "-subject", "-nameopt=RFC2253", "-in", certificate.name)
    if subject.decode().strip().removeprefix("subject=CN=") not in signers:
        raise NoControlPlane(Code.METADATA_UNTRUSTED, "it was not signed by a control plane")
    return json.loads(content)


def _address_towards(host: str | None) -> str:
    family, kind, _, _, target = socket.getaddrinfo(host, 80, type=socket.SOCK_DGRAM)[0]
    with socket.socket(family, kind) as probe:
        probe.connect(target)  # which sends nothing
        return str(probe.getsockname()[0])


def own_address(settings: Settings) -> str:
    """Return the address that the owner set, or the one from which this machine reaches the server.

    Raises :class:`MachineError` if there is no network.
    """
    if settings.address:
        return settings.address
    try:
        return _address_towards(urlsplit(settings.url).hostname)
    except OSError as error:
        if proxy := http.proxy_host(settings.url):  # only the proxy may know the server
            with contextlib.suppress(OSError):
                if not (address := _address_towards(proxy)).startswith(("127.", "::1")):
                    return address
        message = f"{http.shown(settings.url)}: {error.strerror or error}"
        raise MachineError(Code.SERVER_UNREACHABLE, message) from None
