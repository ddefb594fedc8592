"""Put Debian on software RAID 1, as providers do. This writes plain files, without the kernel."""

from __future__ import annotations

import struct
import subprocess
import uuid
from pathlib import Path

from proa.lab.machines.metal import Metal
from proa.testbed.machines import machine, qemu

_MIB = 2048  # sectors
# Start and size in MiB. An array's data begins 1 MiB after the start of its partition.
_ESP, _ROOT, _SWAP = (1, 1024), (1025, 3073), (4098, 65)
_TABLE = "label: gpt\n" + "".join(
    f"start={start}MiB, size={size}MiB, type={kind}, name={name}\n"
    for (start, size), kind, name in (
        (_ESP, "uefi", "debian-esp"),
        (_ROOT, "raid", "md-root"),
        (_SWAP, "raid", "md-swap"),
    )
)


def mirror(image: Path, server: Metal) -> None:
    """Copy Debian's ``image`` to both disks of a server. They get identical partition tables."""
    raw = server.directory / "debian.raw"
    with raw.open("wb") as file:
        file.truncate(8 << 30)
    sfdisk = server.emulator.program("sfdisk", "--quiet", "--no-tell-kernel", str(raw))
    subprocess.run(sfdisk, input=_TABLE.encode(), check=True)
    for (start, size), shift in ((_ESP, 0), (_ROOT, 1)):
        where = (f"skip={start}", f"seek={start + shift}", f"count={size - shift}")
        options = ("bs=1M", "conv=sparse,notrunc", "status=none")
        subprocess.run(["dd", f"if={image}", f"of={raw}", *where, *options], check=True)
    for role, disk in enumerate(server.attached):
        with raw.open("r+b") as file:
            for number, (start, size) in enumerate((_SWAP, _ROOT)):
                file.seek((start << 20) + 4096)
                file.write(_superblock(number, role, (size - 1) * _MIB))
        machine.convert(server.emulator, raw, server.directory / qemu.disk_file(disk))
    raw.unlink()


def _superblock(number: int, role: int, sectors: int) -> bytes:
    """Return metadata 1.2 for a member of a clean mirror: mdp_superblock_1 in linux/raid/md_p.h."""
    block = bytearray(260)
    name = f"rescue:{number}"
    array = uuid.uuid5(uuid.NAMESPACE_OID, name).bytes
    struct.pack_into("<II8x16s32s", block, 0, 0xA92B4EFC, 1, array, name.encode())
    struct.pack_into("<QIIQII", block, 64, 1, 1, 0, sectors, 0, 2)  # time, level, size, members
    struct.pack_into("<QQQQI4x16s", block, 128, _MIB, sectors, 8, 0, role, uuid.uuid4().bytes)
    struct.pack_into("<QQqII", block, 192, 1, 1, -1, 0, 2)  # time, events, in sync, members
    struct.pack_into("<HH", block, 256, 0, 1)
    total = sum(struct.unpack("<65I", block))
    struct.pack_into("<I", block, 216, (total + (total >> 32)) & 0xFFFFFFFF)
    return bytes(block)
