"""Write a release to the other slot, so that it is ready to start.

The power may fail at any step, because of their order:

1. Remove the slot's boot entry, then give its partitions the ids of an empty slot. Nothing can boot
   or mount it from here on.
2. Write usr and verity to their partitions, and the boot image to the ESP under a name that boot
   loaders ignore. Check the sha256 of each.
3. Read everything back from the disk: the partitions with ``veritysetup verify``, the boot image by
   its sha256.
4. Give the partitions the ids that belong to the root hash.
5. Give the boot image the name of a staged one. It gets its boot entry later, from ``start``.

The running slot is never written to.
"""

from __future__ import annotations

import contextlib
import dataclasses
import errno
import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from uuid import UUID

from proa.machine.boot import Loaders, mirror, secure, slot
from proa.machine.disks import status
from proa.machine.system import downloads, http
from proa.machine.system.disk import CHUNK, Target
from proa.machine.system.errors import Code, MachineError
from proa.machine.system.machine import UNCONFINED, System, running
from proa.machine.system.progress import Progress, Report
from proa.machine.update import payload
from proa.machine.update.payload import SignedPayload, Unusable
from proa.machine.update.state import (
    MAX_REASON,
    Candidate,
    Download,
    PayloadAttempt,
    Store,
    Transfer,
)
from proa.wire import manifest, pe
from proa.wire.back import WayBack
from proa.wire.manifest import XFS, Manifest
from proa.wire.payload import verity
from proa.wire.payload.format import Image

# How often the written bytes are flushed and recorded. This much may be written twice.
_CHECKPOINT = 16 << 20
_VERIFY_TIMEOUT = 1800.0  # seconds: 2 GiB on a very slow disk
_MIB = 1 << 20


@dataclass(frozen=True)
class Release:
    """A release whose signatures were checked."""

    manifest: Manifest
    urls: Mapping[str, Sequence[str]]
    """The URLs of each raw file, which is downloaded if no payload works."""
    payloads: Sequence[SignedPayload] = ()
    """The payloads, in the order in which they are tried."""
    is_from_owner: bool = field(default=False, kw_only=True)
    """True for `proactl update --from`."""
    forced: bool = False
    """True if the owner installs it although it has failed in the group."""
    ways_back: Mapping[str, WayBack] = field(default_factory=dict)
    """The repository's signed permissions to downgrade, by the version that they leave."""

    @property
    def size(self) -> int:
        """Return how many bytes are written."""
        return sum(self.manifest.files[name].size for name in manifest.PAYLOAD_FILES)


def write_error(error: OSError) -> MachineError:
    """Turn a failed write into an error message for the owner."""
    where = f"{error.filename}: " if error.filename else ""
    if error.errno in (errno.ENOSPC, errno.EDQUOT):
        return MachineError(
            Code.NO_ROOM,
            f"{where}no space left on the disk",
            "free some space on / and /boot (`df -h`); the running system is not affected",
        )
    return MachineError(
        Code.SLOT_FAILED,
        f"{where}{error.strerror or error}",
        "look for I/O errors with `journalctl -k`; the running system is not affected",
    )


def check_disks(system: System, release: Manifest) -> None:
    """Raise :class:`MachineError` unless a release can mount this machine's root file system."""
    disks = status.gather(system)
    if (disks.mirrored or disks.encrypted) and not status.can_open(release):
        message = f"{release.version} cannot start from mirrored or encrypted disks"
        raise MachineError(Code.SLOT_FAILED, message, "offer this machine a newer release")
    if status.root_filesystem(system) == XFS and XFS not in release.root_filesystems:
        message = f"{release.version} cannot mount this machine's root file system, which is XFS"
        hint = "offer this machine a release that has xfsprogs and was built with Proa after 0.3.0"
        raise MachineError(Code.SLOT_FAILED, message, hint)


class Staging:
    """Writes one release to the other slot. ``report`` gets one line per event."""

    def __init__(
        self,
        system: System,
        release: Release,
        timeouts: downloads.Timeouts,
        progress: Progress,
        report: Report,
    ) -> None:
        self._system = system
        self._release = release
        self._manifest = release.manifest
        self._progress = progress
        self._report = report
        mirror.follow(system)  # if the source has just failed, the other disk takes its place
        self._disk = slot.find(system)
        self._store = Store(system)
        self._loaders = Loaders(system)
        self._mirrors = payload.Mirrors(system, timeouts, report)
        self._paths = {
            manifest.USR: self._disk.passive.usr.node,
            manifest.USR_VERITY: self._disk.passive.verity.node,
            manifest.UKI: system.esp / "proa/incoming.efi.part",  # boot loaders ignore this name
        }

    def run(self) -> Transfer:
        """Write and stage the release, or raise MachineError."""
        try:
            self._check_room()
            self._begin()
            transfer = self._write()
            self._report(f"verifying slot {self._disk.passive.name}")
            self._verify()
            self._finish()
        except OSError as error:
            raise write_error(error) from None
        except pe.PeError as error:
            message = f"the boot image cannot be used: {error}"
            raise MachineError(Code.SLOT_FAILED, message) from None
        payload.forget_blobs(self._system)
        return transfer

    def _check_room(self) -> None:
        """Raise MachineError if the slot or the ESP is too small for the release."""
        files = self._manifest.files
        passive = self._disk.passive
        esp = self._system.esp
        for name, partition in ((manifest.USR, passive.usr), (manifest.USR_VERITY, passive.verity)):
            if files[name].size > partition.size:
                raise MachineError(
                    Code.NO_ROOM,
                    f"{name} of {self._manifest.version} has {files[name].size} bytes, but "
                    f"{partition.node} has only {partition.size}",
                    "the partitions are too small for this release: reinstall the machine",
                )
        replaced = (
            *esp.glob("proa/incoming.efi.part"),
            *esp.glob(f"proa/staged-{passive.name}.efi"),
            *esp.glob(f"EFI/Linux/proa-{passive.name}*.efi"),
            *esp.glob(f"proa/{passive.name}/*"),
        )
        # The boot image, and a copy of its kernel and initrd for BIOS.
        needed = 2 * files[manifest.UKI].size + _MIB
        free = self._system.free(esp) + sum(path.stat().st_size for path in replaced)
        if free < needed:
            raise MachineError(
                Code.NO_ROOM,
                f"the boot partition {esp} has {free // _MIB} MiB free, but "
                f"{self._manifest.version} needs {-(-needed // _MIB)} MiB",
                "delete files from it that do not belong to Proa",
            )

    def _free(self, passive: slot.Slot) -> None:
        """Free the other slot: after a quiet update, containers can still use its files."""
        result = self._system.run([*UNCONFINED, "/usr/lib/proa/quiet", "free"], 1200)
        if result.code == Code.NO_ROOM:
            raise MachineError(Code.NO_ROOM, result.output.strip())
        if slot.find(self._system).passive.busy:
            raise MachineError(
                Code.SLOT_FAILED,
                f"slot {passive.name} is in use: {result.output.strip() or passive.usr.node}",
                "stop what uses it (`lsblk` shows it)",
            )

    def _begin(self) -> None:
        """Make the other slot unbootable, and record what is about to be written to it."""
        disk = self._disk
        passive = self._disk.passive
        release = self._manifest
        is_in_slot = release.root_hash == passive.root_hash
        if passive.busy:
            self._free(passive)
        uki = self._paths[manifest.UKI]
        uki.parent.mkdir(parents=True, exist_ok=True)
        self._loaders.remove(passive.name)
        running_entry = self._loaders.entries().get(disk.running)
        if running_entry is not None and running_entry.left is not None:
            # It was demoted for a version that is now overwritten.
            self._loaders.commit(disk.running)
        if not passive.empty:
            slot.set_uuids(self._system, disk, passive, slot.empty_uuids(passive.name))
        previous = self._store.load().download
        version = str(release.version)
        if previous is None or previous.version != version or previous.slot != passive.name:
            # The slot may already hold this version, if it was rolled back.
            usr_files = (
                release.files[manifest.USR],
                release.files[manifest.USR_VERITY],
            )
            durable = {file.sha256: file.size for file in usr_files} if is_in_slot else {}
            download = Download(version, passive.name, durable)
            self._store.update(download=download, candidate=None)
            self._system.files.remove(uki)

    @property
    def _download(self) -> Download:
        """What this run and earlier ones have written and tried."""
        new = Download(str(self._manifest.version), self._disk.passive.name)
        return self._store.load().download or new

    def _update_download(self, **changes: object) -> None:
        download = dataclasses.replace(self._download, **changes)  # type: ignore[arg-type]
        self._store.update(download=download)

    # --- Writing --------------------------------------------------------------------------------

    def _write(self) -> Transfer:
        """Write the release's files from the first payload that works, or from the raw image."""
        started = self._system.monotonic()
        for attempt in self._download.attempts.values():
            if attempt.at_work:
                self._report(f"an earlier run was killed while it used the {attempt.way}")
        self._store.update(
            download=self._download.count_deaths(payload.partial_bytes(self._system))
        )
        try:
            for signed in self._release.payloads:
                if self._try_payload(signed):
                    name = signed.name
                    break
            else:
                name = payload.RAW_IMAGE
                self._write_raw_image()
        except http.FetchError as error:
            size = sum(self._download.durable.values())
            raise MachineError(
                Code.DOWNLOAD_FAILED,
                f"the download was interrupted at {size // _MIB} of {self._release.size // _MIB} "
                f"MiB: {error}",
                "the next check continues it",
            ) from None
        return Transfer(
            way=name,
            version=str(self._manifest.version),
            fetched=self._mirrors.fetched,
            written=self._release.size,
            seconds=self._system.monotonic() - started,
            instead=self._download.skipped,
        )

    def _try_payload(self, signed: SignedPayload) -> bool:
        """Write the release from a payload; return False if that is impossible.

        The record of the attempt stays open if this run is killed.
        """
        head = signed.head_sha256
        earlier = self._download.attempts.get(head, PayloadAttempt(signed.name))
        if earlier.problem:
            self._report(f"skipping the {signed.name}: {earlier.problem}")
            return False

        def note(attempt: PayloadAttempt) -> None:
            self._update_download(attempts={**self._download.attempts, head: attempt})

        try:
            note(dataclasses.replace(earlier, at_work=True))
            self._apply(signed)
        except Unusable as error:
            # The next run must not download it again.
            note(dataclasses.replace(earlier, refused=str(error)[:MAX_REASON]))
            self._report(f"the {signed.name} cannot be used: {error}; trying another download")
            return False
        except (http.FetchError, OSError, KeyboardInterrupt):
            with contextlib.suppress(OSError):
                note(earlier)
            raise
        # Any other exception is a bug, which would happen again: it counts like a killed run.
        note(earlier)
        return True

    def _apply(self, signed: SignedPayload) -> None:
        """Make the release's files from a payload."""
        release = self._manifest
        disk = self._disk
        opened = payload.Payload(self._system, signed, self._mirrors)
        head = opened.head
        for name, built in (
            (manifest.USR, head.usr),
            (manifest.USR_VERITY, head.verity),
            (manifest.UKI, head.uki),
        ):
            if manifest.File(built.size, built.sha256.hex()) != release.files[name]:
                raise Unusable(f"it produces another {name} than {release.version} has")
        images = {
            Image.OLD_USR: disk.active.usr.node,
            Image.OLD_UKI: self._loaders.image(disk.running),
            Image.NEW_USR: disk.passive.usr.node,
        }
        with contextlib.ExitStack() as stack:
            resources = payload.open_resources(self._system, images, stack)
            tree = verity.Tree(head.verity.salt)
            with self._output(manifest.USR, opened.settle) as output:
                # It may be from a raw image, which is written before it is checked.
                with contextlib.suppress(Unusable):
                    for data in payload.checked(output.earlier, head.usr, 0):
                        output.keep(data)
                        tree.update(data)
                pieces = opened.output(head.usr, output.size, resources)
                for data in payload.checked(pieces, head.usr, output.size):
                    output.add(data)
                    tree.update(data)
            if tree.finish() != release.root_hash:
                raise Unusable("it produces a usr image with the wrong root hash")
            self._write_small(manifest.USR_VERITY, tree.device(UUID(bytes=head.verity.uuid)))
            self._write_small(manifest.UKI, opened.output(head.uki, 0, resources))

    def _write_small(self, name: str, pieces: Iterable[bytes]) -> None:
        """Write a file from the start, unless an earlier run has completed it."""
        with self._output(name) as output:
            output.keep_all()
            if output.sha256() != self._manifest.files[name].sha256:
                output.empty()
                for piece in pieces:
                    output.add(piece)

    def _write_raw_image(self) -> None:
        """Download the release's files as they are."""
        payload.forget_blobs(self._system)
        try:
            for name in manifest.PAYLOAD_FILES:
                file = self._manifest.files[name]
                urls = self._release.urls[name]
                with self._output(name) as output:
                    output.keep_all()
                    self._mirrors.complete(output, urls, 0, file.size, file.size, file.sha256)
        except (http.FetchError, Unusable) as error:
            # The network may be at fault: allow rejected payloads again. Killed runs stay counted.
            attempts = self._download.attempts
            allowed = {
                head: dataclasses.replace(attempt, refused="") for head, attempt in attempts.items()
            }
            self._update_download(attempts=allowed)
            if isinstance(error, http.FetchError):
                raise
            raise MachineError(
                Code.PAYLOAD_MISMATCH,
                str(error),
                "publish the release again from its original files, or look for a proxy that "
                "changes them",
            ) from None

    @contextlib.contextmanager
    def _output(
        self, name: str, flushed: Callable[[int], None] = lambda durable: None
    ) -> Iterator[_Output]:
        """Open a file of the release for writing, and check it at the end.

        ``flushed`` is called with the number of its first bytes that a power cut cannot remove.
        """
        file = self._manifest.files[name]
        names = manifest.PAYLOAD_FILES
        before = sum(self._manifest.files[other].size for other in names[: names.index(name)])

        def note(durable: int) -> None:
            self._update_download(durable={**self._download.durable, file.sha256: durable})
            flushed(durable)

        def progress(size: int) -> None:
            self._progress(before + size, self._release.size)

        with self._system.files.target(self._paths[name], create=name == manifest.UKI) as target:
            durable = min(self._download.durable.get(file.sha256, 0), file.size)
            if name == manifest.UKI:
                # After a power cut, the file may own more clusters than its size needs. When it
                # then grows, Linux reports "clusters badly computed" and makes the file system
                # read-only. Truncating the file frees them, even to its present size
                # (fs/fat/file.c, fat_truncate_blocks).
                target.truncate(min(durable, target.size()))
            if durable:
                self._report(f"{name}: continuing at {durable // _MIB} of {file.size // _MIB} MiB")
            output = _Output(target, durable, note, progress)
            try:
                yield output
                if output.sha256() != file.sha256:
                    raise Unusable(f"it produces a {name} with the wrong sha256")
            except (http.FetchError, Unusable, KeyboardInterrupt):
                # What is written so far is correct, whatever is downloaded next.
                output.flush()
                raise

    # --- Finishing ------------------------------------------------------------------------------

    def _verify(self) -> None:
        """Read back from the disk what was written, and check it."""
        release = self._manifest
        uki = self._paths[manifest.UKI]
        for path in self._paths.values():
            with self._system.files.target(path) as target:
                target.forget_cache()
        nodes = [str(self._paths[name]) for name in (manifest.USR, manifest.USR_VERITY)]
        command = ["veritysetup", "verify", *nodes, release.root_hash]
        result = self._system.run(command, _VERIFY_TIMEOUT)
        with uki.open("rb") as image:
            sha256 = hashlib.file_digest(image, "sha256").hexdigest()
        problem = ""
        if result.code != 0:
            last = result.output.strip().rpartition("\n")[2]
            problem = (
                f"slot {self._disk.passive.name} does not verify after it was written: "
                f"{last or f'veritysetup ended with {result.code}'}"
            )
        elif sha256 != release.files[manifest.UKI].sha256:
            problem = f"{uki} does not contain what was written to it"
        if problem:
            self._store.update(download=None)
            raise MachineError(
                Code.SLOT_FAILED,
                problem,
                "the disk may be failing: look for I/O errors with `journalctl -k`",
            )
        if f"usrhash={release.root_hash}" not in pe.read_text(uki, ".cmdline").split():
            raise MachineError(
                Code.PAYLOAD_MISMATCH,
                f"the boot image of {release.version} is for another usr image (usrhash= differs)",
                "build the release again",
            )
        if not secure.will_start(self._system, uki):
            raise MachineError(
                Code.PAYLOAD_MISMATCH,
                f"the boot image of {release.version} is not signed with a key that this machine's "
                "firmware trusts",
                "build the release with the key of `proa keys secure-boot`",
            )

    def _finish(self) -> None:
        """Make the verified slot mountable, and record it as staged."""
        disk = self._disk
        release = self._manifest
        slot.set_uuids(self._system, disk, disk.passive, slot.uuids_of(release.root_hash))
        candidate = Candidate(
            version=str(release.version),
            slot=disk.passive.name,
            previous_version=str(running(self._system).version),
            time=self._system.now(),
            size=self._release.size,
            forced=self._release.forced,
            is_from_owner=self._release.is_from_owner,
            image_sha256=release.files[manifest.UKI].sha256,
        )
        self._store.update(candidate=candidate, download=None, before="", after="")
        self._system.files.move(self._paths[manifest.UKI], self._loaders.staged(candidate.slot))
        self._store.update(candidate=dataclasses.replace(candidate, armed=True))
        mirror.follow(self._system)


class _Output:
    """A file of the release while it is written. ``size`` is how many bytes it has so far.

    ``earlier`` are the bytes that an earlier run has written. They are ignored unless they are
    kept. ``note`` records how many bytes are flushed.
    """

    def __init__(
        self,
        target: Target,
        durable: int,
        note: Callable[[int], None],
        progress: Callable[[int], None],
    ) -> None:
        self.size = 0
        self.earlier = target.read(0, durable)
        self._target = target
        self._durable = durable
        self._note = note
        self._progress = progress
        self._digest = hashlib.sha256()
        self._pending = bytearray()

    def keep(self, data: bytes | memoryview) -> None:
        """Keep the next bytes that an earlier run has written."""
        self._digest.update(data)
        self.size += len(data)
        self._progress(self.size)

    def keep_all(self) -> None:
        """Keep all bytes that an earlier run has written."""
        for data in self.earlier:
            self.keep(data)

    def add(self, data: bytes | memoryview) -> None:
        """Append new bytes."""
        self._pending += data
        self.size += len(data)
        if len(self._pending) >= CHUNK:
            self._write()
        if self.size - self._durable >= _CHECKPOINT:
            self.flush()

    def _write(self) -> None:
        self._target.write(self.size - len(self._pending), bytes(self._pending))
        self._digest.update(self._pending)
        self._pending.clear()
        self._progress(self.size)

    def flush(self) -> None:
        """Make the new bytes durable, and record them."""
        if self._pending or self.size > self._durable:
            self._write()
            self._target.sync()
            self._durable = self.size
            self._note(self.size)

    def empty(self) -> None:
        """Discard all bytes, so that the file is written from the start."""
        self._pending.clear()
        self._digest = hashlib.sha256()
        self.size = 0
        if self._durable:
            self._durable = 0
            self._note(0)

    def sha256(self) -> str:
        """Return the hash of all bytes, which are flushed first."""
        self.flush()
        return self._digest.hexdigest()
