"""However many small patches a delta has, a machine accepts each of its groups."""

import pytest

from proa.factory.payload import layout, patch
from proa.factory.payload.compare import File
from proa.factory.payload.patches import SizedPatch
from proa.wire.payload import format as form
from proa.wire.payload.erofs import Extent

TAIL = 100


def tiny_patch(file, index):
    """Like the real one, this returns the whole file for its tail, and otherwise one extent."""
    extents = file.extents if index else file.extents[:1]
    size = sum(extent.plain for extent in extents)
    return 0, SizedPatch(len(extents), size, patch.Patch(b"", b"", b""), weight=1), None


@pytest.mark.parametrize(("count", "body"), [(200, 100_000), (40_000, 100)])
def test_files_whose_tails_come_first_fit_the_limits_of_a_plan(count, body):
    extents = (Extent(0, body, 0, body, "raw"), Extent(body, TAIL, 0, TAIL, "raw"))
    files = [
        File(paths=(str(n),), extents=extents, size=body + TAIL, sha256=n.to_bytes(32))
        for n in range(count)
    ]
    parts = [layout.Cluster(file, index, 0) for index in (1, 0) for file in files]
    written = 0
    for group in layout.make_groups(parts, None, tiny_patch):
        group.hold_back(group.end)
        plan = form.Plan((), tuple(map(tuple, group.lanes)), group.finished_steps(), 3, 65536)
        written += form.written(form.load_plan(form.dump_plan(plan)).steps)
    assert written == count * (body + TAIL)
