"""Each kind of store keeps all acknowledged writes on ext4, where a snapshot is a full copy."""

import pytest

from support.apps import table

pytestmark = [pytest.mark.machine, pytest.mark.slow]


class TestExt4(table.Table):
    filesystem = "ext4"
