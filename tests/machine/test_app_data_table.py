"""Each kind of store keeps all acknowledged writes on XFS, where snapshots use reflinks."""

import pytest

from support.apps import table

pytestmark = [pytest.mark.machine, pytest.mark.slow]


class TestXfs(table.Table):
    filesystem = "xfs"
