"""Imitate a machine with plain files: a disk with a real GPT, an ESP, /sys, /proc, boot loaders.

The boot loaders are models. They implement the rules of systemd-boot and grub.cfg, independently of
the code under test. At each boot they verify every byte that they load.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
import struct
import subprocess
import weakref
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path
from typing import Literal
from uuid import UUID, uuid5

from proa.machine.boot import gpt
from proa.machine.boot import slot as slots
from proa.machine.reboot import manager
from proa.machine.reboot.manager import UNIT
from proa.machine.system.disk import Files
from proa.machine.system.machine import STARTED, Completed, System, run_command
from proa.machine.update import judging, probe
from proa.machine.update.start import at_reboot
from proa.wire import manifest, pe, version
from proa.wire.manifest import File, Manifest

MIB = 1 << 20
USR_SIZE, VERITY_SIZE = 512 << 10, 64 << 10
FIRST_LBA = 2048
LABELS = ("ESP", "BIOS", "usr-a", "usr-a-verity", "usr-b", "usr-b-verity", "OEM", "ROOT")
SOME_ID = UUID("0d4f0f1e-7a51-4c0f-9d7c-000000000000")

Firmware = Literal["uefi", "bios"]
Nature = Literal["good", "unhealthy", "dies"]


# --- Releases -----------------------------------------------------------------------------------


@dataclass(frozen=True)
class Release:
    """The files of a release, and what happens when it boots."""

    version: str
    content: dict[str, bytes]
    root_hash: str
    nature: Nature = "good"
    architecture: str = "amd64"
    kernel: str = "6.12.0-1-amd64"
    root_filesystems: tuple[str, ...] = ("ext4",)

    @property
    def manifest(self) -> Manifest:
        return Manifest(
            version=version.parse(self.version),
            architecture=self.architecture,
            source_date_epoch=1_700_000_000,
            root_hash=self.root_hash,
            kernel=self.kernel,
            root_filesystems=self.root_filesystems,
            files={
                name: File(len(data), hashlib.sha256(data).hexdigest())
                for name, data in self.content.items()
            },
        )

    def write(self, directory: Path) -> Path:
        """Write the release directory as `proa build` does."""
        directory.mkdir(parents=True, exist_ok=True)
        for name, data in self.content.items():
            (directory / name).write_bytes(data)
        (directory / manifest.MANIFEST).write_bytes(manifest.dump(self.manifest))
        return directory


def make_release(
    name: str,
    nature: Nature = "good",
    *,
    size: int = 250_000,
    architecture: str = "amd64",
    kernel: str = "",
) -> Release:
    """Make a release with a fake hash tree: the root hash is the sha256 of all bytes."""
    usr, verity = _bytes(f"{name} usr", size), _bytes(f"{name} verity", 8192)
    root_hash = hashlib.sha256(usr + verity).hexdigest()
    content = _content(name, usr, verity, root_hash, kernel)
    return Release(name, content, root_hash, nature, architecture)


def make_verified_release(name: str, scratch: Path, *, size: int = 400 << 10) -> Release:
    """Make a release with a real hash tree (``veritysetup format``)."""
    scratch.mkdir(parents=True, exist_ok=True)
    usr, verity = scratch / "usr", scratch / "verity"
    usr.write_bytes(_bytes(f"{name} usr", size))
    result = subprocess.run(
        ["veritysetup", "format", "--salt", "00", str(usr), str(verity)],
        check=True,
        capture_output=True,
        text=True,
    )
    match = re.search(r"Root hash:\s+([0-9a-f]{64})", result.stdout)
    assert match
    content = _content(name, usr.read_bytes(), verity.read_bytes(), match[1])
    return Release(name, content, match[1])


def _content(
    name: str, usr: bytes, verity: bytes, root_hash: str, kernel: str = ""
) -> dict[str, bytes]:
    uki = make_uki(name, root_hash, kernel=kernel)
    return {manifest.USR: usr, manifest.USR_VERITY: verity, manifest.UKI: uki}


def make_uki(name: str, root_hash: str, *, size: int = 40_000, kernel: str = "") -> bytes:
    """Make a unified kernel image. By default, each one has its own kernel."""
    kernel = kernel or name
    return make_pe(
        {
            ".osrel": f"ID=proa\nIMAGE_ID=proa\nIMAGE_VERSION={name}\n".encode(),
            ".cmdline": f'usrhash={root_hash} x="$y" \\n'.encode() + b"\n\0",
            ".linux": _bytes(f"{kernel} linux", size),
            ".initrd": _bytes(f"{kernel} initrd", size),
        }
    )


def make_pe(sections: dict[str, bytes]) -> bytes:
    """Make the smallest PE file with these sections."""
    header = b"MZ".ljust(0x3C, b"\0") + struct.pack("<I", 64)
    header += b"PE\0\0" + struct.pack("<HHIIIHH", 0x8664, len(sections), 0, 0, 0, 0, 0)
    offset = (len(header) + 40 * len(sections) + 511) // 512 * 512
    table, body = b"", b""
    for name, data in sections.items():
        raw = (len(data) + 511) // 512 * 512
        table += name.encode().ljust(8, b"\0")
        table += struct.pack("<IIII", len(data), 0, raw, offset + len(body)) + bytes(16)
        body += data.ljust(raw, b"\0")
    return (header + table).ljust(offset, b"\0") + body


def _bytes(seed: str, size: int) -> bytes:
    block = b"".join(hashlib.sha256(f"{seed} {i}".encode()).digest() for i in range(64))
    return (block * (size // len(block) + 1))[:size]


# --- Power cuts ---------------------------------------------------------------------------------


# The bytes that a disk writes in one step.
BLOCK = 512

Keep = Callable[[], bool]


class PowerCut(BaseException):
    """The power fails. This is not an Exception, so that no code under test catches it."""


class FragileFiles(Files):
    """Files that lose unflushed writes in a power cut.

    The power fails before step number ``cut_at``. ``written`` are the files written in place.
    """

    def __init__(self) -> None:
        super().__init__()
        self.cut_at = 0
        self.steps = 0
        self.written: set[Path] = set()
        self._undo: list[tuple[tuple[str, object], Callable[[Keep | None], None]]] = []

    def _step(self) -> None:
        self.steps += 1
        if self.steps == self.cut_at:
            raise PowerCut

    def pwrite(self, fd: int, data: bytes, offset: int) -> None:
        self._step()
        duplicate, before, size = os.dup(fd), os.pread(fd, len(data), offset), os.fstat(fd).st_size
        self.written.add(Path(f"/proc/self/fd/{fd}").readlink())

        def undo(keep: Keep | None) -> None:
            end = size
            for start in range(offset - offset % BLOCK, offset + len(data), BLOCK):
                stop = min(start + BLOCK, offset + len(data))
                if keep is not None and keep():
                    end = max(end, stop)
                    continue
                first = max(start, offset)
                old = before[first - offset : stop - offset].ljust(stop - first, b"\0")
                os.pwrite(duplicate, old, first)
            if os.fstat(duplicate).st_size > end:
                os.ftruncate(duplicate, end)

        weakref.finalize(undo, os.close, duplicate)
        self._undo.append((("file", os.fstat(fd).st_ino), undo))
        super().pwrite(fd, data, offset)

    def truncate(self, fd: int, size: int) -> None:
        self._step()
        super().truncate(fd, size)

    def fsync(self, fd: int) -> None:
        self._step()
        self._flushed("file", os.fstat(fd).st_ino)

    def rename(self, source: Path, target: Path) -> None:
        self._step()
        old = target.read_bytes() if target.exists() else None

        def undo(_: Keep | None) -> None:
            target.rename(source)
            if old is not None:
                target.write_bytes(old)

        self._undo.append((("directory", target.parent), undo))
        super().rename(source, target)

    def unlink(self, path: Path) -> None:
        self._step()
        old = path.read_bytes()
        super().unlink(path)
        self._undo.append((("directory", path.parent), lambda _: void(path.write_bytes(old))))

    def fsync_dir(self, path: Path) -> None:
        self._step()
        self._flushed("directory", path)

    def _flushed(self, kind: str, what: object) -> None:
        self._undo = [(key, undo) for key, undo in self._undo if key != (kind, what)]

    def lose(self, keep: Keep, keep_block: Keep | None = None) -> None:
        """Undo steps that were not flushed, except those for which ``keep`` returns True.

        ``keep_block`` decides for each block of an undone write whether it reached the disk.
        """
        for _, undo in reversed(self._undo):
            if not keep():
                undo(keep_block)
        self.settle()

    def settle(self) -> None:
        """Flush everything, as in an orderly shutdown."""
        self._undo.clear()
        self.cut_at = self.steps = 0


def void(_: object) -> None:
    """Turn an expression into a statement."""


# --- The machine --------------------------------------------------------------------------------


class Machine:
    """The machine. ``root`` is its file tree, and ``commands`` are the commands that were run."""

    def __init__(self, root: Path, firmware: Firmware, installed: Release) -> None:
        self.root = root
        self.firmware = firmware
        self.files = FragileFiles()
        self.releases = {installed.root_hash: installed}
        self.commands: list[tuple[str, ...]] = []
        self.now = 1_800_000_000.0
        self.free = 1 << 40
        self.boots = 0
        self.up = 0.0
        self.restarting = False
        self.quietly = False
        self.on = False
        self.verity: Callable[[Sequence[str]], Completed] = self._fake_verity
        self.failed_units = ""
        self.sessions: list[dict[str, object]] = []
        self.inhibitors: list[list[str]] = []
        self.reboot_pending = False
        self.running = installed
        self.arguments: list[str] = []  # with "dies" or "unhealthy", any release has this nature
        self.slot = "a"
        self._install(installed)
        self.boot()

    # --- Disk -----------------------------------------------------------------------------------

    def _install(self, release: Release) -> None:
        self.dev = self.root / "dev"
        self.dev.mkdir(parents=True)
        write_gpt(self.dev / "vda")
        for number in range(1, len(LABELS) + 1):
            size = partition_size(LABELS[number - 1])
            (self.dev / f"vda{number}").write_bytes(b"")
            os.truncate(self.dev / f"vda{number}", size)
        self._put("vda3", release.content[manifest.USR])
        self._put("vda4", release.content[manifest.USR_VERITY])
        usr, verity = slots.uuids_of(release.root_hash)
        self.set_ids({3: usr, 4: verity})
        boot = self.root / "boot"
        (boot / "EFI/Linux").mkdir(parents=True)
        (boot / "EFI/Linux/proa-a.efi").write_bytes(release.content[manifest.UKI])
        (boot / "grub").mkdir()
        (boot / "proa/a").mkdir(parents=True)
        for name in ("vmlinuz", "initrd"):
            (boot / "proa/a" / name).write_bytes(release.root_hash.encode())
        (boot / "proa/a/cmdline.cfg").write_text(f'set proa_cmdline="usrhash={release.root_hash}"')
        (boot / "grub/grubenv").write_bytes(b"# GRUB Environment Block\ngood=a\n".ljust(1024, b"#"))
        (self.root / "usr/lib").mkdir(parents=True)
        (self.root / "etc").mkdir()
        (self.root / "etc/machine-id").write_text("0123456789abcdef0123456789abcdef\n")
        if self.firmware == "uefi":
            (self.root / "sys/firmware/efi").mkdir(parents=True)

    def _put(self, node: str, data: bytes) -> None:
        with (self.dev / node).open("r+b") as file:
            file.write(data)

    def set_ids(self, ids: dict[int, UUID]) -> None:
        table = self.table().table.with_uuids(ids)
        with (self.dev / "vda").open("r+b") as disk:
            for offset, data in chain(*table.copies()):
                disk.seek(offset)
                disk.write(data)

    def table(self) -> gpt.LoadedTable:
        return load_gpt(self.dev / "vda")

    def entry(self, label: str) -> gpt.PartitionEntry:
        return next(e for e in self.table().table.entries() if e.name == label)

    # --- Boot and reboot ------------------------------------------------------------------------

    def system(self) -> System:
        return System(
            root=self.root,
            files=self.files,
            run=self.run,
            now=lambda: self.now,
            sleep=self._sleep,
            free=lambda _: self.free,
            # In this process, so that a power cut reaches the test.
            apart=lambda work: work(),
            hardware="x86_64",
        )

    def _sleep(self, seconds: float) -> None:
        self.now += seconds
        self.up += seconds
        (self.root / "proc/uptime").write_text(f"{self.up} 0\n")

    def log_in(self, user: str, *, typing: bool = True) -> None:
        """Start a session on another console."""
        console = self.root / f"dev/tty{len(self.sessions) + 1}"
        console.parent.mkdir(exist_ok=True)
        console.touch()
        login = console.stat()
        os.utime(console, (login.st_ctime + (60 if typing else -1), login.st_ctime + 60))
        self.sessions.append({"user": user, "uid": login.st_uid, "tty": console.name})

    def run(self, command: Sequence[str], _timeout: float) -> Completed:
        """Imitate the machine's programs."""
        self.commands.append(tuple(command))
        if command[0] == "veritysetup":
            return self.verity(command)
        if command[0] == "systemd-analyze":
            return run_command(command, 60)
        if command[0] == "loginctl":
            return Completed(0, json.dumps(self.sessions))
        if command[0] == "busctl":
            return Completed(0, json.dumps({"data": [self.inhibitors]}))
        if command[-1] == UNIT:
            if command[1] in ("start", "stop"):
                self.reboot_pending = command[1] == "start"
                return Completed(0, "")
            return Completed(0 if self.reboot_pending else 3, "")
        if list(command[:2]) == ["systemctl", "--failed"]:
            bad = self.running.nature == "unhealthy" or "unhealthy" in self.arguments
            failed = "web.service loaded failed failed Web\n" if bad else self.failed_units
            return Completed(0, failed)
        if command[-1] == "is-system-running":
            return Completed(0, "stopping\n" if self.restarting else "running\n")
        if list(command) == ["systemctl", "start", "proa-update.service"]:
            return Completed(int(not probe.answer(self.system())), "")
        if list(command[:2]) == ["systemctl", "list-units"] or command[0] == "journalctl":
            return Completed(0, "")
        if list(command[:2]) == ["systemctl", "is-active"]:
            return Completed(3, "")
        if list(command[:2]) == ["systemctl", "show"] and command[-1] == "multi-user.target":
            return Completed(0, "Id=basic.target\n\nId=multi-user.target\nActiveState=active\n")
        if list(command[:2]) == ["systemctl", "show"]:
            return Completed(0, "Id=docker.socket\nActiveState=active\nUnitFileState=enabled\n")
        if command[-1] == manager.QUIET_UNIT:
            return Completed(0, "")
        if command[-1] in ("reboot.target", "soft-reboot.target"):
            self.restarting, self.quietly = True, command[-1] == "soft-reboot.target"
            return Completed(0, "")
        return Completed(127, f"{command[0]}: not found")

    def _fake_verity(self, command: Sequence[str]) -> Completed:
        usr, verity, root_hash = command[2:]
        release = self.releases[root_hash]
        valid = Path(usr).read_bytes().startswith(release.content[manifest.USR]) and Path(
            verity
        ).read_bytes().startswith(release.content[manifest.USR_VERITY])
        return Completed(0 if valid else 1, "" if valid else "Verification failed at position 0.\n")

    def power_cut(self, keep: Keep = lambda: False, keep_block: Keep | None = None) -> None:
        self.files.lose(keep, keep_block)
        self.on = False

    def shut_down(self) -> None:
        """Do what proa-staged.service does when the owner reboots."""
        if self.on:
            at_reboot(self.system(), lambda version: None, lambda line: None)
        self.on = False

    def boot(self) -> Release:
        """Reboot, or power on, until a release runs; return it."""
        self.files.settle()
        self.shut_down()
        if self.quietly:
            return self.switch()
        self.files.settle()
        for _ in range(12):
            slot = self._systemd_boot() if self.firmware == "uefi" else self._grub()
            release = self._check_slot(slot)
            self.boots += 1
            if release.nature != "dies" and "dies" not in self.arguments:
                self._running(slot, release)
                return release
        raise AssertionError("the machine no longer boots")

    def switch(self) -> Release:
        """Start the other slot without the kernel and the boot loaders, as a quiet update does."""
        self.shut_down()
        self.quietly, other = False, slots.other(self.slot)
        usr = self.entry(f"usr-{other}").uuid
        (release,) = (r for r in self.releases.values() if slots.uuids_of(r.root_hash)[0] == usr)
        if release.nature == "dies":
            return self.boot()
        self.boots += 1
        kernel = self.system().kernel_from or self.running.version
        self._running(other, release)
        started = self.system().path(STARTED)
        started.parent.mkdir()
        started.write_text(f"{uuid5(SOME_ID, str(self.boots))} {self.up - 10} {kernel}")
        return release

    def _systemd_boot(self) -> str:
        """Choose a slot like systemd-boot 257 with the default configuration."""
        directory = self.root / "boot/EFI/Linux"
        entries = []
        for path in directory.glob("*.efi"):
            match = re.fullmatch(r"(proa-(a|b|try))(?:\+(\d+)(?:-(\d+))?)?\.efi", path.name)
            assert match, f"a stray entry in the boot menu: {path.name}"
            name = re.search(rb"IMAGE_VERSION=(\d+)\.(\d+)\.(\d+)\n", path.read_bytes())
            assert name, f"{path.name} is not a complete image"
            newest = tuple(-int(part) for part in name.groups())
            left = None if match[3] is None else int(match[3])
            entries.append(
                (left == 0, newest, -ord(match[2][0]), left, int(match[4] or 0), path, match)
            )
        assert entries, "nothing in the boot menu"
        _, _, _, left, done, path, match = min(entries, key=lambda f: f[:3])
        if left is not None:
            path.rename(directory / f"{match[1]}+{max(left - 1, 0)}-{done + 1}.efi")
            path = directory / f"{match[1]}+{max(left - 1, 0)}-{done + 1}.efi"
        addon = directory / f"{match[1]}.efi.extra.d/arguments.addon.efi"
        self.arguments = pe.read_text(addon, ".cmdline").split() if addon.exists() else []
        if match[2] != "try":
            return match[2]
        images = directory.glob("proa-[ab]*.efi")
        (original,) = (image for image in images if image.read_bytes() == path.read_bytes())
        return original.name[len("proa-")]

    def _grub(self) -> str:
        """Choose a slot like os/boot/grub.cfg."""
        path = self.root / "boot/grub/grubenv"
        data = path.read_bytes()
        assert len(data) == 1024
        env = dict(re.findall(r"^([a-z]+)=(.*)$", data.decode(), re.MULTILINE))
        slot, tries = env["good"], env.get("tries", "")
        if tries in ("3", "2", "1"):
            slot = env["next"]
            left = b"tries=%d" % (int(tries) - 1)
            path.write_bytes(data.replace(f"tries={tries}".encode(), left))
        exists = (self.root / "boot/proa" / slot / "vmlinuz").exists()
        slot = slot if exists else env["good"]
        self.arguments = self._grub_arguments(self.root / "boot/proa" / slot, env)
        return str(slot)

    def _grub_arguments(self, directory: Path, env: dict[str, str]) -> list[str]:
        """Return the kernel arguments that a slot's cmdline.cfg adds."""
        script = (directory / "cmdline.cfg").read_text()
        if not script.endswith('"$proa_cmdline $proa_arguments"\n'):
            return []
        file, left = directory / "arguments.cfg", env.get("attempts", "")
        if left in ("3", "2", "1") and (directory / "trial.cfg").exists():
            file, path = directory / "trial.cfg", self.root / "boot/grub/grubenv"
            counted = b"attempts=%d" % (int(left) - 1)
            path.write_bytes(path.read_bytes().replace(f"attempts={left}".encode(), counted))
        match = re.search('proa_arguments="(.*)"', file.read_text()) if file.exists() else None
        return match[1].split() if match else []

    def _check_slot(self, slot: str) -> Release:
        """Check the slot like kernel and initrd: find the partitions of its command line."""
        boot = self.root / "boot"
        if self.firmware == "uefi":
            (image,) = boot.glob(f"EFI/Linux/proa-{slot}*.efi")
            text = image.read_bytes()
        else:
            text = (boot / f"proa/{slot}/cmdline.cfg").read_bytes()
        match = re.search(rb"usrhash=([0-9a-f]{64})", text)
        assert match, f"slot {slot} has no complete command line"
        release = self.releases[match[1].decode()]
        if self.firmware == "uefi":
            assert text == release.content[manifest.UKI], f"slot {slot} has an incomplete image"
        elif release.nature != "dies":
            for name in ("vmlinuz", "initrd"):
                data = (boot / f"proa/{slot}" / name).read_bytes()
                assert data in (release.root_hash.encode(), _section(release, name)), name
        ids = {entry.uuid: entry for entry in self.table().table.entries()}
        uuids = slots.uuids_of(release.root_hash)
        for uuid, name in zip(uuids, (manifest.USR, manifest.USR_VERITY), strict=True):
            assert uuid in ids, f"slot {slot}: no partition has the id of {release.version}"
            data = (self.dev / f"vda{ids[uuid].index}").read_bytes()
            assert data.startswith(release.content[name]), (
                f"slot {slot}: {release.version} is incomplete"
            )
        assert ids[uuids[0]].name == f"usr-{slot}"
        return release

    def _running(self, slot: str, release: Release) -> None:
        self.running, self.slot, self.restarting, self.up = release, slot, False, 60.0
        self.reboot_pending, self.on = False, True
        for directory in ("run", "proc", "sys/class", "sys/dev", "sys/devices"):
            shutil.rmtree(self.root / directory, ignore_errors=True)
        (self.root / "run").mkdir()
        proc = self.root / "proc"
        (proc / "sys/kernel/random").mkdir(parents=True)
        (proc / "sys/kernel/random/boot_id").write_text(f"{uuid5(SOME_ID, str(self.boots))}\n")
        (proc / "uptime").write_text(f"{self.up} 100.0\n")
        words = ("root=PARTLABEL=ROOT", f"usrhash={release.root_hash}", "rw", *self.arguments)
        (proc / "cmdline").write_text(f"{' '.join(words)}\n")
        (self.root / "usr/lib/os-release").write_text(
            f'NAME="Proa"\nIMAGE_VERSION={release.version}\nBUILD_ID=1700000000\n'
        )
        classes, device = self.root / "sys/class/block", self.root / "sys/devices/pci/block/vda"
        classes.mkdir(parents=True)
        for entry in self.table().table.entries():
            node = f"vda{entry.index}"
            (device / node / "holders").mkdir(parents=True)
            (device / node / "partition").write_text(f"{entry.index}\n")
            size = (self.dev / node).stat().st_size
            (device / node / "size").write_text(f"{size // 512}\n")
            (device / node / "uevent").write_text(
                f"DEVNAME={node}\nDEVTYPE=partition\nPARTN={entry.index}\nPARTNAME={entry.name}\n"
            )
            (classes / node).symlink_to(f"../../devices/pci/block/vda/{node}")
        usr = (self.root / "usr").stat().st_dev
        below = self.root / f"sys/dev/block/{os.major(usr)}:{os.minor(usr)}/slaves"
        below.mkdir(parents=True)
        for name in (f"usr-{slot}", f"usr-{slot}-verity"):
            node = f"vda{self.entry(name).index}"
            (below / node).symlink_to(device / node)

    def save(self, copy: Path) -> Callable[[], None]:
        """Save the machine; return a function that restores it."""
        self.files.settle()
        shutil.copytree(self.root, copy, symlinks=True)
        saved = {**vars(self), "releases": dict(self.releases), "commands": list(self.commands)}

        def restore() -> None:
            self.files.settle()
            vars(self).update(
                {**saved, "releases": dict(saved["releases"]), "commands": list(saved["commands"])}
            )
            shutil.rmtree(self.root)
            shutil.copytree(copy, self.root, symlinks=True)

        return restore

    def check_health(self) -> judging.BootResult:
        """Run the health check of this boot, as `proactl health --boot` does."""
        verdict = judging.at_boot(self.system(), lambda line: None)
        if verdict.reboot:
            manager.now(self.system(), quietly=self.system().updated_quietly)
        return verdict

    def boot_until_stable(self) -> None:
        """Boot and check the health until the machine stays up."""
        for _ in range(12):
            self.boot()
            self.check_health()
            if not self.restarting:
                return
        raise AssertionError("the machine never stops rebooting")

    # --- Content of the disk --------------------------------------------------------------------

    def esp(self) -> dict[str, bytes]:
        """Return all files of the ESP."""
        boot = self.root / "boot"
        return {
            str(path.relative_to(boot)): path.read_bytes()
            for path in sorted(boot.rglob("*"))
            if path.is_file()
        }

    def slot_bytes(self, slot: str) -> tuple[bytes, bytes]:
        first = 3 if slot == "a" else 5
        return (self.dev / f"vda{first}").read_bytes(), (self.dev / f"vda{first + 1}").read_bytes()


def _section(release: Release, name: str) -> bytes:
    image = release.content[manifest.UKI]
    (start,) = struct.unpack_from("<I", image, 0x3C)
    count, optional = struct.unpack_from("<6xH12xH", image, start)
    section = b".linux" if name == "vmlinuz" else b".initrd"
    for position in range(start + 24 + optional, start + 24 + optional + 40 * count, 40):
        if image[position : position + 8].rstrip(b"\0") == section:
            size, _, _, offset = struct.unpack_from("<IIII", image, position + 8)
            return image[offset : offset + size]
    raise AssertionError(f"the image of {release.version} has no {section.decode()}")


# --- The partition table, written from the specification ----------------------------------------


def partition_size(label: str) -> int:
    """Return the size of a test partition, in bytes."""
    if label.endswith("-verity"):
        return VERITY_SIZE
    return USR_SIZE if label.startswith("usr-") else 64 << 10


def write_gpt(disk: Path, size_of: Callable[[str], int] = partition_size) -> None:
    """Write a disk with the partitions of a Proa disk."""
    array, lba = b"", FIRST_LBA
    for number, label in enumerate(LABELS, start=1):
        sectors = size_of(label) // 512
        array += uuid5(SOME_ID, "type").bytes_le + uuid5(SOME_ID, f"id {number}").bytes_le
        array += struct.pack("<QQQ", lba, lba + sectors - 1, 0)
        array += label.encode("utf-16-le").ljust(72, b"\0")
        lba += sectors
    array = array.ljust(128 * 128, b"\0")
    last = lba + 33
    with disk.open("wb") as file:
        file.truncate((last + 1) * 512)
        for own, other, array_lba in ((1, last, 2), (last, 1, last - 32)):
            fields = (1 << 16, 92, 0, 0, own, other, 34, last - 33, SOME_ID.bytes_le)
            tail = (array_lba, 128, 128, zlib.crc32(array))
            header = struct.pack("<8sIIIIQQQQ16sQIII", b"EFI PART", *fields, *tail)
            header = header[:16] + struct.pack("<I", zlib.crc32(header)) + header[20:]
            file.seek(own * 512)
            file.write(header)
            file.seek(array_lba * 512)
            file.write(array)


def load_gpt(disk: Path) -> gpt.LoadedTable:
    with disk.open("rb", buffering=0) as file:
        size = disk.stat().st_size
        return gpt.load(lambda offset, count: os.pread(file.fileno(), count, offset), size)
