"""Proa replaces Debian on an arm64 server."""

import pytest
from benchmarks import architectures
from benchmarks.architectures import NEW

from proa import paths
from proa.factory.debian import archive
from proa.lab import releases
from proa.lab.tours import takeover, tour
from proa.wire.architecture import ARM64

pytestmark = pytest.mark.machine


@pytest.fixture
def stage():
    with tour.stage(paths.cache_dir(), keep=False, emulated=True) as stage:
        yield stage


def test_an_arm64_debian_is_taken_over(stage):
    releases.make_keys(stage.site)
    architectures.provide_new(stage.site, print)
    stage.site.proa("publish", stage.site.release(NEW), "--no-payloads")
    takeover.start_debian(stage, ARM64)
    # Its kernel needs kexec-tools. The mirror may be a frozen copy.
    settings = b'Acquire::Check-Valid-Until "false";\n'
    stage.shell.run("cat > /etc/apt/apt.conf.d/lab", stdin=settings)
    source = f"deb {archive.find_mirrors().archive} {archive.SUITE} main\n".encode()
    stage.shell.run("rm -f /etc/apt/sources.list.d/*; cat > /etc/apt/sources.list", stdin=source)
    print(*takeover.replace(stage), sep="\n")
    assert stage.run("cat /usr/share/proa/variant") == "arm64-cloud"
