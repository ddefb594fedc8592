"""References in arm64 code. Capstone, a disassembler, says what an instruction refers to."""

import contextlib
import random
import struct

import capstone
import pytest

from proa.factory.payload import patch
from proa.wire.payload.patch import PatchError, arm64, read_layout
from proa.wire.payload.patch.references import BRANCH, PAGE, PAGE_OFFSET, Part

BL = 0x94000000
ADRP_X3 = 0x90000003
RET = 0xD65F03C0
USES_OF_X3 = {
    "add": 0x91000060,
    "ldrb": 0x39400060,
    "strh": 0x79000060,
    "ldrsw": 0xB9800060,
    "ldr": 0xF9400060,
    "str": 0x3D800060,  # a vector
}


def reach(place, target, use=USES_OF_X3["add"]):
    """Return code that calls an address, and loads it."""
    forms = ((BL, BRANCH), (ADRP_X3, PAGE), (use, PAGE_OFFSET))
    words = (arm64.relocate(*form, target, place + 4 * n) for n, form in enumerate(forms))
    return struct.pack("<3I", *words)


@pytest.mark.parametrize("name", USES_OF_X3)
def test_targets_are_written_and_found_as_a_disassembler_reads_them(name):
    chance = random.Random(name)
    disassembler = capstone.Cs(capstone.CS_ARCH_ARM64, capstone.CS_MODE_ARM)
    for _ in range(200):
        place = chance.randrange(0, 1 << 26, 4)
        target = chance.randrange(0, 1 << 26, 32) + 16
        code = reach(place, target, USES_OF_X3[name])
        instructions = list(disassembler.disasm(code, place))
        assert [instruction.mnemonic for instruction in instructions] == ["bl", "adrp", name]
        call, page, offset = (int(each.op_str.split("#")[1].strip("]"), 0) for each in instructions)
        assert call == page + offset == target
        references = arm64.scan_arm64(Part(code, 0, 0, 12, 0), place, 0, 1 << 27)
        assert [reference[2] for reference in references] == [target] * 3


def functions(gap):
    """Return 600 functions that refer to each other, at address 64, with a gap after 300."""
    chance = random.Random(1)
    places = [64 + 48 * number + (gap if number >= 300 else 0) for number in range(600)]
    code = b""
    for place in places:
        moves = (0xD2800000 | chance.getrandbits(21) for _ in range(8))
        code = code.ljust(place - 64, b"\0") + reach(place, chance.choice(places))
        code += struct.pack("<9I", *moves, RET)
    return code


def kernel(code):
    return b"MZ".ljust(56, b"\0") + b"ARM\x64\0\0\0\0" + code


def library(code):
    end = 64 + len(code)
    fields = (3, 183, 1, 0, end, end + 56, 0, 64, 56, 1, 64, 2, 0)
    header = struct.pack("<16sHHIQQQIHHHHHH", b"\x7fELF\2\1\1", *fields)
    segment = struct.pack("<IIQQQQQQ", 1, 5, 0, 0, 0, end, end, 4096)
    text = struct.pack("<IIQQQQIIQQ", 0, 1, 6, 64, 64, len(code), 0, 0, 4, 0)
    return header + code + segment + bytes(64) + text


@pytest.mark.parametrize("kind", [library, kernel])
def test_moved_code_costs_a_fraction_of_a_plain_patch(kind):
    old, new = kind(functions(0)), kind(functions(52))
    plain = patch.from_copies(old, new, patch.match(old, new))
    made = patch.make(old, new)
    assert patch.apply(made, old, len(new)) == new
    assert sum(map(len, made)) < sum(map(len, plain)) / 8


@pytest.mark.parametrize("kind", [library, kernel])
def test_a_damaged_old_file_causes_no_other_error(kind):
    chance = random.Random(2)
    old, new = kind(functions(0)), kind(functions(52))
    made = patch.make(old, new)
    for _ in range(20):
        start = chance.randrange(len(old) - 2000)
        damaged = old[:start] + chance.randbytes(2000) + old[start + 2000 :]
        with contextlib.suppress(PatchError):
            assert len(patch.apply(made, damaged, len(new))) == len(new)


def test_the_types_of_a_kernel_are_found_across_two_blocks():
    types = struct.pack("<HBB5I", 0xEB9F, 1, 0, 24, 0, 0, 0, 4) + bytes(4)
    image = kernel(functions(0)).ljust((2 << 16) - 4, b"\0") + types + bytes(100)
    sections = read_layout(patch.reader(image), len(image)).sections
    assert [(section.name, section.size) for section in sections] == [
        (b".text", 65536),
        (b".data", 65532),
        (b".BTF", 28),
        (b".data", 100),
    ]
