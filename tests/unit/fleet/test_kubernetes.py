"""Which machines of a fleet can run Kubernetes."""

import pytest

from proa.fleet import kubernetes

# Servers that are sold with 1, 2 and 4 GB have a little less.
SMALL = 920 << 20
MEDIUM = 1900 << 20
LARGE = 3800 << 20


@pytest.mark.parametrize(
    ("memory", "position", "need"),
    [(MEDIUM, 0, "4 GB"), (SMALL, 0, "4 GB"), (SMALL, 1, "2 GB"), (SMALL, 2, "2 GB")],
)
def test_a_small_control_plane_is_refused(memory, position, need):
    (obstacle,) = kubernetes.obstacles(memory, position)
    assert obstacle.endswith(f"needs {need}")


@pytest.mark.parametrize(("memory", "position"), [(LARGE, 0), (MEDIUM, 1), (MEDIUM, 2), (SMALL, 3)])
def test_the_sizes_of_the_guide_are_enough(memory, position):
    assert not list(kubernetes.obstacles(memory, position))
