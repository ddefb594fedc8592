"""Debian's order of versions."""

import itertools
import subprocess

from proa.wire import debian

VERSIONS = """
0~1 0 1.0~~ 1.0~rc1-1 1.0 1.0-0 1.00 1.0-1~deb13u9 1.0-1~deb13u10 1.0-1 1.0-1+b1 1.0-1+deb13u1
1.0-1.1 1.0a 1.0a0 1.0+1 1.0-1-1 1.0.0 1.9 1.10 0:1.10 1:0.1 2:0~ 10:1:2
"""


def test_versions_are_ordered_as_dpkg_orders_them():
    for low, high in itertools.pairwise(sorted(VERSIONS.split(), key=debian.order)):
        relation = "eq" if debian.order(low) == debian.order(high) else "lt"
        subprocess.run(["dpkg", "--compare-versions", low, relation, high], check=True)
