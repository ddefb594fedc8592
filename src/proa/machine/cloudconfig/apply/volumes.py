"""Create or reuse LUKS2 volumes. At later boots, systemd opens them from /etc/crypttab.

Programs get a key as a file that only root can read, never as an argument.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator

from proa.machine.cloudconfig.apply import blocks
from proa.machine.cloudconfig.apply.blocks import UNFINISHED
from proa.machine.cloudconfig.apply.devices import MIB, Device, Devices
from proa.machine.cloudconfig.apply.mounting import escaped_path
from proa.machine.cloudconfig.changes import Volume
from proa.machine.cloudconfig.machine import MAX_FILE, Machine, root_ids
from proa.machine.system import CommandFailed, files
from proa.machine.system.files import FileProblem

CRYPTTAB = "/etc/crypttab"
KEYS = "/etc/luks"
"""Where Ignition keeps them, too."""
_TEMPORARY_KEY = "/run/proa/cloudinit/luks.key"
_HEADER = 16 * MIB
_FOR_RANDOM_KEYS = ("--pbkdf=pbkdf2", "--pbkdf-force-iterations=1000")
"""Nobody can guess such a key, so it needs no slow hash."""


def wait(devices: Devices, volume: Volume) -> None:
    """Wait for a volume of an earlier boot."""
    if devices.exists(volume.path):
        return
    for words in map(str.split, _crypttab(devices.machine)):
        if words[:1] == [volume.name] and len(words) > 1:
            devices.wait(blocks.link_of(words[1]) or words[1], blocks.SETTLE_SECONDS)
            _start(devices, volume)


def has_new_key(machine: Machine, volume: Volume) -> bool:
    return bool(volume.key) and not volume.tpm2 and volume.key != _stored_key(machine, volume)


def set_up(devices: Devices, volume: Volume, first_time: bool) -> str:
    """Create the volume, unless its device has it already. Return what was done."""
    devices.aliases |= dict.fromkeys(volume.aliases, volume.path)
    device = devices.get(volume.device)
    devices.claim(device)
    if volume.tpm2 and not devices.exists("/dev/tpmrm0"):
        raise FileProblem("this machine has no TPM 2.0")
    if devices.exists(volume.path):
        opened = blocks.find(devices.machine, volume.path)
        if device.name not in blocks.below(devices.machine, opened.name):
            raise FileProblem(f"another device is already open as {volume.path}")
    wipe = volume.overwrite and first_time and not devices.is_own(device)
    if not (device.is_empty or wipe):
        if not _matches(volume, device):
            raise devices.occupied(device, "overwrite (wipe_volume in Ignition)", first_time)
        _reuse(devices, volume, device)
        return f"reused the volume {volume.name}"
    if device.size <= _HEADER:
        raise FileProblem(f"{device.name} is too small: LUKS2 needs more than 16 MiB")
    devices.free(device)
    if devices.checking:
        devices.expect(Device(volume.path, device.size - _HEADER, {}))
    else:
        _create(devices, volume, device)
    return f"created the volume {volume.name}"


def _matches(volume: Volume, device: Device) -> bool:
    expected = {"TYPE": "crypto_LUKS", "LABEL": volume.label, "UUID": volume.uuid.lower()}
    return all(not text or device.tags.get(name) == text for name, text in expected.items())


def _reuse(devices: Devices, volume: Volume, device: Device) -> None:
    key = volume.key or _stored_key(devices.machine, volume)
    if not (key or volume.tpm2):
        raise FileProblem(f"{device.name} is already encrypted; add its key to the document")
    if device.block is None:  # its content shows with the new partitions
        devices.expect(Device(volume.path, device.size - _HEADER, {}))
        return
    node = devices.node(device.path)
    with _key_file(devices, key) as file:
        if key:
            try:
                devices.run("cryptsetup", "open", "--test-passphrase", f"--key-file={file}", node)
            except CommandFailed as error:
                raise FileProblem(f"the key does not unlock {device.name}: {error}") from None
        if not devices.exists(volume.path):  # even a check opens it, to see what is on it
            options = _options(volume, tpm=not key)
            devices.run("systemd-cryptsetup", "attach", volume.name, node, file, options)
            devices.wait(volume.path)
        if key and volume.tpm2 and not devices.checking:
            # systemd-cryptenroll would take the slot of another machine's TPM for this one's.
            devices.run("systemd-cryptenroll", "--wipe-slot=tpm2", node)
            _enrol(devices, node, file)
    if not devices.checking:
        _store_key(devices.machine, volume, key)
        _register(devices, volume, device)


def _create(devices: Devices, volume: Volume, device: Device) -> None:
    node = devices.node(device.path)
    key = volume.key or os.urandom(32).hex().encode()
    options = [*volume.options, *([f"--uuid={volume.uuid}"] if volume.uuid else [])]
    is_tuned = any(option.startswith(("--pbkdf", "--iter", "-i")) for option in options)
    if not volume.key and not is_tuned:
        options += _FOR_RANDOM_KEYS
    _store_key(devices.machine, volume, key)
    devices.erase(device)
    with _key_file(devices, key) as file:
        # After a power cut, a volume with this label is created again.
        own = ("--batch-mode", "--type=luks2", f"--label={UNFINISHED}", f"--key-file={file}")
        devices.run("cryptsetup", "luksFormat", *options, *own, node)
        if volume.tpm2:
            _enrol(devices, node, file, *(() if volume.key else ("--wipe-slot=password",)))
    devices.run("cryptsetup", "config", f"--label={volume.label}", node)
    if device.block:
        blocks.announce(devices.machine, device.block)
    _register(devices, volume, device)


def _enrol(devices: Devices, node: str, key_file: str, *options: str) -> None:
    """Let the TPM unlock a volume. Without PCRs, no update can lock the owner out."""
    tpm = ("--tpm2-device=auto", "--tpm2-pcrs=")
    devices.run("systemd-cryptenroll", f"--unlock-key-file={key_file}", *tpm, *options, node)


# Keys.


@contextlib.contextmanager
def _key_file(devices: Devices, key: bytes) -> Iterator[str]:
    """Yield the path of a file in memory with the key, or "none" without a key."""
    files.write(devices.machine.root, _TEMPORARY_KEY, key, 0o600, *root_ids())
    try:
        yield devices.node(_TEMPORARY_KEY) if key else "none"
    finally:
        files.remove(devices.machine.root, _TEMPORARY_KEY)


def _stored_key(machine: Machine, volume: Volume) -> bytes:
    file = files.read(machine.root, f"{KEYS}/{volume.name}", MAX_FILE)
    return file.content if file else b""


def _store_key(machine: Machine, volume: Volume, key: bytes) -> None:
    if volume.tpm2:
        return
    path = f"{KEYS}/{volume.name}"
    old = _stored_key(machine, volume)
    files.make_directory(machine.root, KEYS, 0o700, *root_ids())
    if old and old != key:  # it may be the only key of another disk
        files.write(machine.root, f"{path}~{os.urandom(4).hex()}", old, 0o600, *root_ids())
    files.write(machine.root, path, key, 0o600, *root_ids())


# /etc/crypttab.


def _crypttab(machine: Machine) -> list[str]:
    file = files.read(machine.root, CRYPTTAB, MAX_FILE)
    return file.content.decode("utf-8", "surrogateescape").splitlines() if file else []


def _options(volume: Volume, *, tpm: bool) -> str:
    """Return the options for crypttab(5). A missing disk or key must not stop the boot."""
    words = ["luks", "nofail", "headless", *(["tpm2-device=auto"] if tpm else [])]
    if volume.discard or "--allow-discards" in volume.open_options:
        words.append("discard")
    tuning = (option for option in volume.open_options if option.startswith("--perf-"))
    words += (option.removeprefix("--perf-").replace("_", "-") for option in tuning)
    return ",".join(words)


def _register(devices: Devices, volume: Volume, device: Device) -> None:
    """Add the volume to /etc/crypttab, and let systemd open it."""
    machine = devices.machine
    uuid = devices.get(device.path).tags.get("UUID", "")
    key = "none" if volume.tpm2 else f"{KEYS}/{volume.name}"
    lines = [line for line in _crypttab(machine) if line.split()[:1] != [volume.name]]
    lines.append(f"{volume.name} UUID={uuid} {key} {_options(volume, tpm=volume.tpm2)}")
    content = "".join(f"{line}\n" for line in lines).encode("utf-8", "surrogateescape")
    files.write(machine.root, CRYPTTAB, content, 0o600, *root_ids())
    if volume.tpm2 and volume.key and volume.key == _stored_key(machine, volume):
        files.remove(machine.root, f"{KEYS}/{volume.name}")  # from before the TPM was added
    devices.adopt(device.path)
    machine.run(("systemctl", "daemon-reload"), b"")
    _start(devices, volume)


def _start(devices: Devices, volume: Volume) -> None:
    unit = f"systemd-cryptsetup@{escaped_path(volume.name)}.service"
    try:
        devices.machine.run(("systemctl", "start", "--", unit), b"")
    except CommandFailed:
        raise FileProblem(f"cannot unlock it; see journalctl -u '{unit}'") from None
    devices.wait(volume.path)
