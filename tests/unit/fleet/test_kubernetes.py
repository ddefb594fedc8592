"""Which machines of a fleet can run Kubernetes."""

from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from proa.fleet import kubernetes, plan_cluster
from proa.server.cluster import admin
from proa.wire.tasks import State

# Servers that are sold with 1, 2 and 4 GB have a little less.
SMALL = 920 << 20
MEDIUM = 1900 << 20
LARGE = 3800 << 20


@pytest.mark.parametrize(
    ("memory", "position", "need"),
    [(MEDIUM, 0, "4 GB"), (SMALL, 0, "4 GB"), (SMALL, 1, "2 GB"), (SMALL, 2, "2 GB")],
)
def test_a_small_control_plane_is_refused(memory, position, need):
    (error,) = plan_cluster.preflight_errors(memory, position)
    assert error.endswith(f"needs {need}")


@pytest.mark.parametrize(("memory", "position"), [(LARGE, 0), (MEDIUM, 1), (MEDIUM, 2), (SMALL, 3)])
def test_the_sizes_of_the_guide_are_enough(memory, position):
    assert not list(plan_cluster.preflight_errors(memory, position))


@pytest.mark.parametrize(("size", "is_deleted"), [(1, True), (2, True), (3, False), (4, False)])
def test_an_old_backup_does_not_end_a_cluster_that_has_grown(monkeypatch, size, is_deleted):
    """The backup is from the time of one machine, and no machine answers during the restore."""
    access = MagicMock()
    monkeypatch.setattr(kubernetes, "access", access)
    monkeypatch.setattr(kubernetes, "_answers", lambda *_: False)
    server = access.api().__enter__()
    server.call.return_value = [SimpleNamespace(name=kubernetes.CLUSTER, machines=["web-0"])]
    fleet = SimpleNamespace(first="new", machines=["new", *(f"web-{n}" for n in range(size))])

    kubernetes.forget_if_lost(SimpleNamespace(fleet=fleet, states={"new": State()}), MagicMock())

    calls = [call.args[0] for call in server.call.call_args_list]
    assert (admin.delete_cluster in calls) == is_deleted
