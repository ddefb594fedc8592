"""Find and change the references in arm64 code. Every guess is part of the format.

Code loads an address in two steps: ``adrp`` puts its page into a register, and a later ``add``,
``ldr`` or ``str`` has its offset in that page. Both get the whole address as their target.
The encodings are in the Arm Architecture Reference Manual, chapter C4.1.
"""

from __future__ import annotations

from collections.abc import Iterator

from proa.wire.payload.patch.references import (
    BRANCH,
    HERE,
    PAGE,
    PAGE_OFFSET,
    U32,
    ZERO,
    Part,
    Reference,
)

_REACH = 1024
"""For how many bytes of code a register is assumed to keep its page."""
_LOAD_OR_STORE = 0x39000000
_LOAD_OR_STORE_MASK = 0x3B000000
_VECTOR_OF_16_BYTES = 0x04800000


def scan_arm64(
    part: Part, bias: int, first: int, last: int, is_linked: bool = True
) -> Iterator[Reference]:
    """Yield the references to addresses from ``first`` to ``last - 1``.

    In a file that is not linked yet, only branches within a section have their targets.
    """
    address = part.start + bias
    for at, form, target, base in _references(part, address):
        if first <= target < last and (is_linked or (form == BRANCH and target != address + at)):
            yield at, form, target, base


def _references(part: Part, address: int) -> Iterator[Reference]:
    pages: dict[int, tuple[int, int]] = {}  # by register: the place of its adrp, and the page
    unpaired: dict[int, int] = {}  # by the place of an adrp: the page
    for at, (word,) in part.records(U32):
        if word & 0x7C000000 == 0x14000000:  # b, bl
            yield at, BRANCH, address + at + 4 * _signed(word, 26), HERE
        elif word & 0x9F000000 == 0x90000000:  # adrp
            distance = _signed(word >> 5 << 2 | word >> 29 & 3, 21)
            page = ((address + at >> 12) + distance) << 12
            pages[word & 31] = at, page
            unpaired[at] = page
        elif word & _LOAD_OR_STORE_MASK == _LOAD_OR_STORE or word >> 22 == 0x244:  # or add
            register = word >> 5 & 31
            if register not in pages or at - pages[register][0] > _REACH:
                continue
            place, page = pages[register]
            target = page + ((word >> 10 & 0xFFF) << _scale(word))
            if unpaired.pop(place, None) is not None:
                yield place, PAGE, target, HERE
            yield at, PAGE_OFFSET, target, ZERO
            if word & 31 == register:
                del pages[register]
    for place, page in unpaired.items():
        yield place, PAGE, page, HERE


def relocate(word: int, form: int, target: int, place: int) -> int:
    """Return an instruction as it must be at the address ``place`` to refer to ``target``."""
    if form == BRANCH:
        return word & 0xFC000000 | (target - place >> 2) & 0x03FFFFFF
    if form == PAGE:
        distance = (target >> 12) - (place >> 12)
        return word & 0x9F00001F | (distance & 3) << 29 | (distance >> 2 & 0x7FFFF) << 5
    return word & 0xFFC003FF | (target & 0xFFF) >> _scale(word) << 10


def _scale(word: int) -> int:
    """Return by how many bits an instruction shifts its offset."""
    if word & _LOAD_OR_STORE_MASK != _LOAD_OR_STORE:
        return 0
    return 4 if word & _VECTOR_OF_16_BYTES == _VECTOR_OF_16_BYTES else word >> 30


def _signed(value: int, bits: int) -> int:
    """Return the lowest bits of a value as a signed number."""
    sign = 1 << bits - 1
    return (value & sign - 1) - (value & sign)
