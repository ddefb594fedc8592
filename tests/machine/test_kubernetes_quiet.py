"""The pods of a node in QEMU keep running while it updates its system."""

import pytest
from benchmarks import kubernetes_update

pytestmark = pytest.mark.machine


def test_no_pod_notices_a_quiet_update(stage):
    outcome = kubernetes_update.measure(stage, print)
    assert outcome.before
    assert outcome.restarted == []
    assert outcome.answered > 100
    assert outcome.unanswered == 0
