"""Apply the patch of a file: make the new content from the old one, on the machine.

A patch works like bsdiff's (Colin Percival, "Naive differences of executable code", 2003): it
copies parts of the old file, corrects them with a difference, and adds new bytes between them. For
ELF files there is a further step, as in Courgette and Zucchini: most bytes that differ between two
builds are *references*, such as branch displacements, relocation records, symbol values and unwind
tables, which changed because their targets have moved. The copies show where each part of the old
file has moved. The decoder finds the references in the old file, updates them accordingly, and
corrects only the remaining differences. It never reads from the new file.

A damaged patch leads to a :class:`PatchError` or to wrong bytes, which the caller detects by their
hash, but never to another exception, an endless loop or unlimited memory.

:mod:`.control` specifies the control stream. The difference stream has the bytes of all runs, which
are added modulo 256. The extra stream has the new bytes. Both continue from one file to the next.

A wrong prediction only costs a few bytes, but the writer and every reader must predict exactly the
same. So :mod:`.addresses`, :mod:`.layout` and the scanners define the format. A decoder that
predicts anything differently needs a new kind of patch, and a feature bit in the payload's head.
Payloads for amd64 never use the rules for arm64, because earlier releases lack them.
"""

from proa.wire.payload.patch.addresses import AddressMap, Copies, Segments, address_steps
from proa.wire.payload.patch.base import MAX_BTF, PIECE, PatchError, Reader, Stream
from proa.wire.payload.patch.btf import BTF_OWN, BTF_STRINGS, BTF_TYPES, Btf, btf_region, read_btf
from proa.wire.payload.patch.control import ELF, PLAIN, read_control
from proa.wire.payload.patch.decode import apply
from proa.wire.payload.patch.layout import Layout, is_arm64, predict, read_layout
from proa.wire.payload.patch.references import INDEX, QUAD, SECTION, WIDTHS, WORD

__all__ = [
    "BTF_OWN",
    "BTF_STRINGS",
    "BTF_TYPES",
    "ELF",
    "INDEX",
    "MAX_BTF",
    "PIECE",
    "PLAIN",
    "QUAD",
    "SECTION",
    "WIDTHS",
    "WORD",
    "AddressMap",
    "Btf",
    "Copies",
    "Layout",
    "PatchError",
    "Reader",
    "Segments",
    "Stream",
    "address_steps",
    "apply",
    "btf_region",
    "is_arm64",
    "predict",
    "read_btf",
    "read_control",
    "read_layout",
]
