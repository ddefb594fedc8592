"""Download system extensions: images that systemd lays over ``/usr`` (systemd-sysext(8)).

Each version of the system needs its own version of an extension. The updater downloads it before it
makes a new version bootable, and /usr/lib/proa/extensions activates it at boot. Extensions are
published, signed and updated like releases, in repositories of their own.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

from proa.machine.system import disk, downloads, http
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import System, running, size_words
from proa.machine.system.progress import Report
from proa.machine.update import EXTENSIONS, payload, plan, settings, static
from proa.machine.update.offer import Offer
from proa.machine.update.payload import SignedPayload, Unusable
from proa.machine.update.stage import Release
from proa.wire import kubernetes, manifest, variant
from proa.wire.payload.format import Image

BY_HAND = f"{EXTENSIONS}/by-hand"
"""The list of `proactl extension enable`."""
IMAGES = "/var/lib/proa/extensions"
"""Directory with NAME-VERSION.raw, its hash tree (.verity) and root hash (.roothash)."""
_KNOWN = "/usr/share/proa/extensions.json"
_BUILT_IN = "/usr/share/proa/extensions.built-in"
"""The extensions whose packages the recipe includes in the system itself."""
_ERRORS = "/run/proa-extensions"
"""Where /usr/lib/proa/extensions writes NAME.error if it cannot merge an extension."""

_MAX_METADATA = 8 << 20
_SHORT_TIMEOUTS = downloads.Timeouts(connect=5, slow_for=5)
_UNREADABLE = (http.FetchError, ValueError, LookupError, TypeError, RecursionError)


def enabled(system: System) -> list[str]:
    """Return the names of the enabled extensions."""
    lists = disk.listing(system.path(EXTENSIONS), "[!.]*")
    return sorted({name for path in lists for name in path.read_text().split()})


def change_by_hand(system: System, name: str, *, enable: bool) -> None:
    """Enable or disable an extension, unless a cloud-config has enabled it."""
    path = system.path(BY_HAND)
    names = {*system.text(BY_HAND).split()} - {name}
    if enable:
        names.add(name)
    path.parent.mkdir(parents=True, exist_ok=True)
    system.files.replace(path, "".join(f"{extension}\n" for extension in sorted(names)).encode())


def is_downloaded(system: System, name: str, version: str) -> bool:
    """Return whether an extension of a version is downloaded."""
    return system.path(f"{IMAGES}/{name}-{version}.roothash").exists()


def is_merged(system: System, name: str) -> bool:
    """Return whether the files of an extension are in /usr now."""
    return system.path(f"/usr/lib/extension-release.d/extension-release.{name}").exists()


def known(system: System) -> dict[str, list[str]]:
    """Return the packages of each extension that the recipe of the running version defines."""
    packages: dict[str, list[str]] = json.loads(system.text(_KNOWN, "{}"))
    return packages


def built_in(system: System) -> list[str]:
    """Return the extensions whose packages are part of the running system."""
    return system.text(_BUILT_IN).split()


def merge_error(system: System, name: str) -> str:
    """Return why the last attempt to merge an extension has failed, or ""."""
    return "" if is_merged(system, name) else system.text(f"{_ERRORS}/{name}.error")


def remove_if_damaged(system: System, name: str) -> None:
    """Remove the running version's image if it does not match its root hash."""
    version = str(running(system).version)
    if not is_downloaded(system, name, version):
        return
    kinds = ("roothash", "raw", "verity")
    root_hash, *data = (system.path(f"{IMAGES}/{name}-{version}.{kind}") for kind in kinds)
    verify = ["veritysetup", "verify", *map(str, data), f"--root-hash-file={root_hash}"]
    if system.run(verify, 600).code != 0:
        for path in (root_hash, *data):
            system.files.remove(path)


def fetch_for_running(system: System, timeouts: downloads.Timeouts, report: Report) -> None:
    """Download the enabled extensions that the running version lacks."""
    fetch(system, Offer(running(system).version, (_repository(system),)), timeouts, report)


def fetch_one(system: System, name: str, timeouts: downloads.Timeouts, report: Report) -> None:
    """Download an extension of the running version, even if it is not enabled."""
    offer = Offer(running(system).version, (_repository(system),))
    if not is_downloaded(system, name, str(offer.version)):
        _fetch(system, name, offer, timeouts, report)


def _repository(system: System) -> str:
    # An update check returns no address if there is nothing to update.
    return static.repository_of(settings.read(system).server)


def published(system: System, names: Collection[str]) -> dict[str, bool]:
    """Return whether the server has each extension for the running version, as far as it answers.

    This is only for display: signatures are checked when an extension is downloaded.
    """
    base = _repository(system)
    target = f"{running(system).version}/{manifest.MANIFEST}"
    availability = {}
    with contextlib.suppress(*_UNREADABLE):
        for name in names:
            part = variant.qualified(name, system.architecture)
            availability[name] = target in _targets(f"{base}{manifest.EXTENSIONS}/{part}/")
    return availability


def _targets(repository: str) -> set[str]:
    """Return the files that a repository lists; none if it does not exist."""

    def read(file: str) -> Any:
        pieces = downloads.get(f"{repository}metadata/{file}", _MAX_METADATA, _SHORT_TIMEOUTS)
        return json.loads(b"".join(pieces))["signed"]

    try:
        signed = read("timestamp.json")
    except http.FetchError as error:
        if error.status in (403, 404, 410):
            return set()
        raise
    for file in ("snapshot.json", "targets.json"):
        signed = read(f"{signed['meta'][file]['version']:d}.{file}")
    return set(signed["targets"])


def fetch(
    system: System,
    offer: Offer,
    timeouts: downloads.Timeouts,
    report: Report,
    packages: Collection[str] = (),
) -> None:
    """Download the enabled extensions of a version whose system has ``packages``.

    Raise :class:`MachineError` if one is missing, unless the running version lacks it, too.
    """
    version = str(offer.version)
    running_version = str(running(system).version)
    is_running = version == running_version
    included = built_in(system)
    for name in enabled(system):
        if is_downloaded(system, name, version):
            continue
        if name in included and (is_running or {*known(system)[name]} <= {*packages}):
            continue
        try:
            _fetch(system, name, offer, timeouts, report)
        except MachineError as error:
            if is_running or name in included or is_downloaded(system, name, running_version):
                raise
            report(error.message)


def clean(system: System, versions: Collection[str]) -> None:
    """Remove the extensions that are not enabled, and those of other versions."""
    needed = {f"{name}-{version}" for name in enabled(system) for version in versions}
    for path in system.path(IMAGES).glob("*"):
        if path.stem not in needed:
            path.unlink()


def _fetch(
    system: System, name: str, offer: Offer, timeouts: downloads.Timeouts, report: Report
) -> None:
    version = str(offer.version)
    part = variant.qualified(name, system.architecture)
    bases = tuple(f"{base}{manifest.EXTENSIONS}/{part}/" for base in offer.bases)
    offer = dataclasses.replace(offer, bases=bases)
    before = _newest(system, name)
    root_hash = before.with_suffix(".roothash").read_text().strip() if before else ""

    def find() -> Release:
        from proa.machine.update import trust  # large; the child's memory is freed afterwards

        return trust.find_release(
            system, offer, root_hash, timeouts, report, metadata=f"tuf-{part}"
        )

    try:
        release: Release = system.apart(find)
    except MachineError as error:
        if error.code == Code.METADATA_UNTRUSTED and _is_left_out(bases, version):
            raise _not_published(name, version) from None
        message = f"the extension {name} of {version} is not available: {error.message}"
        raise MachineError(Code(error.code), message, error.hint) from None
    _write(system, f"{IMAGES}/{name}-{version}", release, before, timeouts, report)
    report(f"downloaded the extension {name} of {version}")


def _is_left_out(repositories: Collection[str], version: str) -> bool:
    """Return whether no repository lists a version. This only chooses the text of an error."""
    try:
        return all(f"{version}/{manifest.MANIFEST}" not in _targets(url) for url in repositories)
    except _UNREADABLE:
        return False


def _not_published(name: str, version: str) -> MachineError:
    # The server and `proactl status` show only the message, so it has the remedy.
    missing = f"the extension {name} of {version} is not available"
    message = f"{missing}: the release was published without it"
    if minor := kubernetes.version_of(name):
        advice = f'add "{minor}" to os.kubernetes in the recipe, and ship a new version'
        return MachineError(Code.METADATA_UNTRUSTED, f"{message}; {advice}")
    return MachineError(
        Code.METADATA_UNTRUSTED,
        f'{message}; add "{name}" to os.extensions in the recipe, and ship a new version',
        f"or build it with `--extensions {name}`; if this machine does not need it, run "
        f"`proactl extension disable {name}`",
    )


def _newest(system: System, name: str) -> Path | None:
    """Return the image of another version of this extension, from which a delta can start."""
    hashes = system.path(IMAGES).glob(f"{name}-[0-9]*.roothash")
    newest = max(hashes, key=lambda path: path.stat().st_mtime, default=None)
    return newest.with_suffix(".raw") if newest else None


def _apply(
    system: System,
    signed: SignedPayload,
    mirrors: payload.Mirrors,
    before: Path | None,
    image: Path,
    release: Release,
) -> None:
    """Make an image from a payload, or raise :class:`Unusable`."""
    opened = payload.Payload(system, signed, mirrors)
    built = opened.head.usr
    file = release.manifest.files[manifest.USR]
    if manifest.File(built.size, built.sha256.hex()) != file:
        raise Unusable("it produces another image")
    images = {Image.OLD_USR: before, Image.OLD_UKI: None, Image.NEW_USR: image}
    with contextlib.ExitStack() as stack:
        target = stack.enter_context(system.files.target(image, create=True))
        target.truncate(0)
        pieces = opened.output(built, 0, payload.open_resources(system, images, stack))
        offset = 0
        for data in payload.checked(pieces, built, 0):
            target.write(offset, bytes(data))
            offset += len(data)


def _write(
    system: System,
    target: str,
    release: Release,
    before: Path | None,
    timeouts: downloads.Timeouts,
    report: Report,
) -> None:
    """Write an image, its hash tree and its root hash. The root hash comes last."""
    file = release.manifest.files[manifest.USR]
    directory = system.path(IMAGES)
    directory.mkdir(parents=True, exist_ok=True)
    if system.free(directory) < file.size + file.size // 64:
        message = f"{target}.raw needs {size_words(file.size)} of free space on /"
        raise MachineError(Code.NO_ROOM, message, "free some space on /")
    mirrors = payload.Mirrors(system, timeouts, report)
    image = system.path(f"{target}.raw")
    choice = plan.choose(
        release.payloads,
        image_size=release.size,
        running=before.with_suffix(".roothash").read_text().strip() if before else "",
        encoder=payload.encoder(),
        room=system.free(directory) - file.size,
        setting="auto",
    )
    try:
        for signed in choice.payloads:
            with contextlib.suppress(Unusable):
                _apply(system, signed, mirrors, before, image, release)
                break
        else:
            _download(mirrors, release, manifest.USR, image)
        _download(mirrors, release, manifest.USR_VERITY, image.with_suffix(".verity"))
    except http.FetchError as error:
        raise MachineError(Code.DOWNLOAD_FAILED, str(error), "the next check tries again") from None
    except Unusable as error:
        raise MachineError(Code.PAYLOAD_MISMATCH, str(error), "publish it again") from None
    payload.forget_blobs(system)
    for path in (image, image.with_suffix(".verity")):
        with system.files.target(path) as written:
            written.sync()
    system.files.replace(
        system.path(f"{target}.roothash"), f"{release.manifest.root_hash}\n".encode()
    )


def _download(mirrors: payload.Mirrors, release: Release, name: str, path: Path) -> None:
    """Download a file of an extension as it is."""
    file = release.manifest.files[name]
    path.unlink(missing_ok=True)
    with contextlib.closing(payload.PartialBlob(path, file.size)) as part:
        mirrors.complete(part, release.urls[name], 0, file.size, file.size, file.sha256)
