"""GRUB, which boots BIOS machines. It counts tries in grubenv.

The grub.cfg in ``os/`` boots the slot ``next`` while ``tries`` is above 0, decreasing it before the
kernel starts, and otherwise the slot ``good``. grubenv has 1024 bytes: ``key=value`` lines, padded
with ``#`` (GRUB manual, 15.2 "The GRUB environment block").

grub.cfg is never replaced, but it runs the slot's cmdline.cfg. On a machine with kernel arguments,
that file goes on to ``arguments.cfg`` and ``trial.cfg``, which counts its tries in ``attempts``.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from proa.machine.boot.entry import TRIES, BootEntry
from proa.machine.system import disk
from proa.machine.system.disk import CHUNK
from proa.machine.system.machine import System
from proa.wire import pe

_HEADER = "# GRUB Environment Block\n"
_SIZE = 1024

_ESP = "($root)/proa/"
_READ_ARGUMENTS = """
set proa_arguments=""
if [ -f "{directory}/arguments.cfg" ]; then source "{directory}/arguments.cfg"; fi
if [ -f "{directory}/trial.cfg" ]; then source "{directory}/trial.cfg"; fi
set proa_cmdline="$proa_cmdline $proa_arguments"
"""
_SET_ARGUMENTS = 'set proa_arguments="{}"\n'
# If the try cannot be counted, it must not begin.
_TRIAL = """\
if [ "$attempts" = "3" ]; then set attempts=2
elif [ "$attempts" = "2" ]; then set attempts=1
elif [ "$attempts" = "1" ]; then set attempts=0
else set attempts=""
fi
if [ -n "$attempts" ]; then
if save_env attempts; then
{}fi
fi
"""


class Grub:
    """The files of GRUB on the ESP. A disk without a grubenv boots with UEFI only."""

    def __init__(self, system: System) -> None:
        self._files = system.files
        self._env_path = system.esp / "grub/grubenv"
        self._directory = system.esp / "proa"

    @property
    def present(self) -> bool:
        return self._env_path.exists()

    def entries(self) -> Mapping[str, BootEntry]:
        tries = self._env().get("tries", "")
        left = int(tries) if tries.isascii() and tries.isdigit() else 0
        return {
            slot: BootEntry(left, max(TRIES - left, 0))
            if self._on_trial(slot)
            else BootEntry(None, 0)
            for slot in ("a", "b")
            if (self._directory / slot / "vmlinuz").exists()
        }

    def remove(self, slot: str) -> None:
        if self._on_trial(slot):
            self._set(next=self._env().get("good", ""), tries="0")
        # The kernel first: grub.cfg skips a slot without one.
        for name in ("vmlinuz", "initrd", "cmdline.cfg"):
            self._files.remove(self._directory / slot / name)

    def arm(self, slot: str, uki: Path, running: str) -> None:
        directory = self._directory / slot
        directory.mkdir(parents=True, exist_ok=True)
        self._files.replace(
            directory / "cmdline.cfg", command_line(pe.read_text(uki, ".cmdline")).encode()
        )
        if (directory / "arguments.cfg").exists():
            self._read_arguments(slot)
        # The kernel looks for microcode at the start of the initrd.
        microcode = [".ucode"] if ".ucode" in pe.sections(uki) else []
        self._extract(uki, [*microcode, ".initrd"], directory / "initrd")
        self._extract(uki, [".linux"], directory / "vmlinuz")
        self.rearm(slot, running)

    def rearm(self, slot: str, running: str) -> None:
        self._set(good=running, next=slot, tries=str(TRIES))

    def set_left(self, slot: str, left: int, done: int) -> None:
        if self._on_trial(slot):
            self._set(tries=str(left))

    def commit(self, slot: str) -> None:
        if (self._directory / slot / "vmlinuz").exists():
            self._set(good=slot, next=slot, tries="0")

    def arguments(self, slot: str) -> tuple[str, ...]:
        # The first releases write cmdline.cfg without the lines that read the arguments.
        script = self._text(slot, "cmdline.cfg")
        if script and not script.endswith(_READ_ARGUMENTS.format(directory=_ESP + slot)):
            return ()
        return tuple(self._text(slot, "arguments.cfg").partition('"')[2].partition('"')[0].split())

    def set_arguments(self, slot: str, arguments: Sequence[str]) -> None:
        self._write(slot, "arguments.cfg", _SET_ARGUMENTS.format(" ".join(arguments)))

    def argument_tries(self) -> int | None:
        left = self._env().get("attempts", "")
        return int(left) if left.isascii() and left.isdigit() else None

    def try_arguments(self, running: str, arguments: Sequence[str]) -> None:
        self._write(running, "trial.cfg", _TRIAL.format(_SET_ARGUMENTS.format(" ".join(arguments))))
        self._set(attempts=str(TRIES))

    def fail_arguments(self) -> None:
        if self.argument_tries():
            self._set(attempts="0")

    def remove_argument_trial(self) -> None:
        if self.argument_tries() is not None:
            self._set(attempts="")
        for slot in ("a", "b"):
            if (path := self._directory / slot / "trial.cfg").exists():
                self._files.remove(path)

    def _text(self, slot: str, name: str) -> str:
        path = self._directory / slot / name
        return path.read_text("latin-1") if path.exists() else ""

    def _write(self, slot: str, name: str, script: str) -> None:
        """Write a script that the slot's cmdline.cfg runs."""
        (self._directory / slot).mkdir(parents=True, exist_ok=True)
        self._files.replace(self._directory / slot / name, script)
        self._read_arguments(slot)

    def _read_arguments(self, slot: str) -> None:
        """Let the slot's cmdline.cfg run the other scripts, if the slot has one."""
        text = self._text(slot, "cmdline.cfg")
        first = text.partition("\n")[0]
        lines = _READ_ARGUMENTS.format(directory=_ESP + slot)
        if text not in ("", first + lines):
            # In place, because a power cut during a rename could leave no slot that boots.
            with self._files.target(self._directory / slot / "cmdline.cfg") as target:
                target.write(len(first), lines.encode())
                target.sync()

    def _on_trial(self, slot: str) -> bool:
        env = self._env()
        return env.get("next") == slot != env.get("good")

    def _env(self) -> Mapping[str, str]:
        return load_env(disk.read(self._env_path) or b"")

    def _set(self, **changes: str) -> None:
        # In place, as GRUB does: the content fits in the first sector, which a disk writes
        # atomically. A rename on FAT is not atomic.
        data = dump_env({**self._env(), **changes})
        with self._files.target(self._env_path) as target:
            target.write(0, data)
            target.sync()

    def _extract(self, uki: Path, names: Sequence[str], path: Path) -> None:
        """Write these sections of a boot image to one file."""
        sections = pe.sections(uki)
        end = 0
        if missing := [name for name in names if name not in sections]:
            raise pe.PeError(f"{uki.name} has no section {missing[0]}")
        with uki.open("rb") as source, self._files.replacing(path) as target:
            for section in (sections[name] for name in names):
                source.seek(section.offset)
                for offset in range(0, section.size, CHUNK):
                    target.write(end + offset, source.read(min(CHUNK, section.size - offset)))
                end += section.size


def load_env(data: bytes) -> Mapping[str, str]:
    """Parse an environment block. Invalid lines are skipped."""
    variables = {}
    for line in data.decode("utf-8", "replace").splitlines():
        key, equals, value = line.partition("=")
        if equals and not line.startswith("#"):
            variables[key] = value.replace("\\\\", "\\")
    return variables


def dump_env(env: Mapping[str, str]) -> bytes:
    """Return an environment block of exactly 1024 bytes, or raise :class:`ValueError`."""
    lines = "".join(f"{k}={v}\n" for k, v in env.items()).replace("\\", "\\\\")
    data = (_HEADER + lines).encode()
    if len(data) > _SIZE:
        raise ValueError(f"a GRUB environment of {len(data)} bytes does not fit in {_SIZE}")
    return data.ljust(_SIZE, b"#")


def command_line(text: str) -> str:
    """Return the grub.cfg fragment that sets the kernel command line."""
    quoted = text.strip().replace("\\", "\\\\").replace('"', '\\"').replace("$", "\\$")
    return f'set proa_cmdline="{quoted}"\n'
