"""A disk's records are read as mdadm reads them."""

from __future__ import annotations

import base64
import gzip
from uuid import UUID

from proa.machine.disks import member
from proa.machine.system.machine import System

# Written by mdadm 4.4. `mdadm --examine` shows: Events 2, Active device 1, Array State AA,
# Used Dev Size 5335040 sectors, Data Offset 32768 sectors.
SUPERBLOCK = gzip.decompress(
    base64.b64decode(
        "H4sIAAAAAAAAA/vjp72SkYGBAYRB4KPB2vssUR5PlnPJ37FUOx+SmFdpVZSfX8KAA7jV6GczIOlnyAiEyzEBMQcujT"
        "DQANMXCqbQ1cPMbVbM2Ph77sEN+w/b8F4/uxasUgBInoPazwRV9x8KqpqlpzQwEAMY4XpGIgAA4xI/7gACAAA="
    )
).ljust(4096, b"\0")
ID = UUID("f130addf045a48e4a70a1fdc3926cf54")


def test_a_superblock_says_how_new_and_how_complete_the_data_is():
    expected = member.Superblock(ID, 2, whole=True, alone=False, needed=512 * (5335040 + 32768))
    assert member.load_superblock(SUPERBLOCK) == expected
    assert member.load_superblock(bytes(4096)) is None
    assert member.load_superblock(SUPERBLOCK[:100]) is None


def test_a_stamp_is_read_as_it_was_written(tmp_path):
    partition, stamp = tmp_path / "bios", member.Stamp(ID).next()
    partition.write_bytes(bytes(1 << 20))
    assert member.load_stamp(partition.read_bytes()[member.STAMP_AT :]) is None
    member.write_stamp(System(tmp_path), partition, stamp)
    assert member.load_stamp(partition.read_bytes()[member.STAMP_AT :]) == stamp
    assert not stamp.next().has_esp_of(stamp.next())
