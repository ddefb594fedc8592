"""Get the certificates that an application lacks: from the authority, or from another machine."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from proa.machine.apps import lock, store
from proa.machine.apps.errors import Reporter
from proa.machine.apps.lock import Holder
from proa.machine.apps.store import App, Revision
from proa.machine.apps.web import acme, certificate_gate, certificates, dns_proof, proxy
from proa.machine.apps.web.certificate_gate import Entry, Record
from proa.machine.apps.web.dns_proof import Proof, Result
from proa.machine.health import addresses
from proa.machine.system.machine import System
from proa.wire import app_settings
from proa.wire.apps import Task

_ANSWER_SECONDS = 30
_COPY = re.compile(r"\w[\w@.-]*/(?P<name>\w[\w.-]*)/(?P=name)\.(crt|key|json)")


def tend(system: System, reporter: Reporter) -> None:
    """Let the proxy request the certificates that DNS can prove by now."""
    lock.wait_until_free(system, reporter)  # the change that runs may have added the name
    all_apps = store.all_apps(system)
    for app in all_apps:
        proofs = _proofs(app)
        if _next_record(app, proofs) != certificate_gate.read(app):
            holder = Holder(title=f"the certificate request of {app.name}", app=app.name)
            with lock.exclusive(system, holder, reporter, job_seconds=0):
                _apply(app, proofs)
    if not any(_lacking(app) or app.state().trial for app in all_apps):
        system.path(proxy.LACKS_CERTIFICATE).unlink(missing_ok=True)


def request(app: App, revision: Revision, task: Task) -> None:
    """Get the missing certificates now, and wait for the authority. The caller has the lock."""
    has_copies = receive(app, revision, task.certificates)
    began = app.system.now()
    errors = {name: certificates.last_error(app.system, name) for name in _lacking(app)}
    _apply(app, _proofs(app, task.proven), retry=any(errors.values()), reload=has_copies)

    def is_pending(name: str) -> bool:
        entry = certificate_gate.read(app).names.get(name, Entry())
        may_succeed = entry.is_open and entry.result != Result.WRONG
        return may_succeed and not certificates.last_error(app.system, name, since=began)

    deadline = app.system.monotonic() + _ANSWER_SECONDS
    while any(map(is_pending, _lacking(app))) and app.system.monotonic() < deadline:
        app.system.sleep(0.2)


def prepare(app: App, revision: Revision, task: Task) -> None:
    """Keep the certificates of other machines, and this machine's turn at the authority."""
    record = certificate_gate.read(app)
    certificate_gate.write(app, replace(record, delay=task.certificate_delay))
    if receive(app, revision, task.certificates) and app.current():
        proxy.sync(app.system, reload=True)


def copies(app: App) -> dict[str, str]:
    """Return the files of the certificates that other machines can use, by their paths."""
    current = app.current()
    names = certificates.public_names(current) if current else ()
    directory = _directory(app)
    files = (file for name in names for file in directory.glob(f"*/{name}/{name}.*"))
    return {str(file.relative_to(directory)): file.read_text() for file in files}


def receive(
    app: App, revision: Revision, files: Mapping[str, str], *, replaces: bool = False
) -> bool:
    """Keep the result of :func:`copies` for the names that lack one. Return whether any did."""
    names = set(certificates.public_names(revision))
    if not replaces:
        names &= set(certificates.missing(app, revision))
    paths = [path for path in files if (copy := _COPY.fullmatch(path)) and copy["name"] in names]
    for path in sorted(paths, key=lambda path: path.endswith(".crt")):  # that one completes it
        app.system.path(proxy.DIRECTORY).mkdir(mode=0o700, exist_ok=True)
        file = _directory(app) / path
        file.parent.mkdir(parents=True, exist_ok=True)
        app.system.files.replace(file, files[path], 0o600)
    return bool(paths)


def _directory(app: App) -> Path:
    return app.system.path(f"{proxy.DIRECTORY}/data/{app.name}/certificates")


def _lacking(app: App) -> list[str]:
    current = app.current()
    if current is None or current.settings.acme_directory == app_settings.NO_AUTHORITY:
        return []
    return [n for n in certificates.public_names(current) if not proxy.has_certificate(app, n)]


def _proofs(app: App, proven: Collection[str] = ()) -> dict[str, Proof]:
    if not (names := _lacking(app)):
        return {}
    thumbprint = acme.thumbprint(acme.account_key(app))
    own = addresses.own(app.system)

    def find(name: str) -> Proof:
        return Proof(Result.PROVEN) if name in proven else dns_proof.find(name, thumbprint, own)

    with ThreadPoolExecutor(8) as pool:
        return dict(zip(names, pool.map(find, names), strict=True))


def _next_record(app: App, proofs: Mapping[str, Proof]) -> Record:
    record = certificate_gate.read(app)
    now = app.system.now()
    names = {
        name: certificate_gate.decide(record.names.get(name, Entry()), proof, now, record.delay)
        for name, proof in proofs.items()
    }
    return replace(record, names=names)


def _apply(
    app: App, proofs: Mapping[str, Proof], *, retry: bool = False, reload: bool = False
) -> None:
    """Save the decisions, and give them to the proxy."""
    before = certificate_gate.read(app).names
    record = _next_record(app, proofs)
    certificate_gate.write(app, record)
    # After a failure, Caddy may wait hours for its next try.
    reload |= any(
        entry.is_open and ((retry and entry.result != Result.WRONG) or entry != before.get(name))
        for name, entry in record.names.items()
    )
    proxy.sync(app.system, reload=reload)
