"""Machines with only IPv6 reach their metadata service at its real address, in a namespace."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import proa

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root")

ADDRESSES = {
    "ec2": "fd00:ec2::254",
    "gce": "fd20:ce::254",
    "oracle": "fd00:c1::a9fe:a9fe",
    "aliyun": "fd00:100::100:200",
    "openstack": "fe80::a9fe:a9fe",
    "hetzner": "fe80::a9fe:a9fe",
}

NETWORK = """
link set lo up
link add name ens3 type veth peer name other
link set ens3 up
link set other up
""" + "".join(f"address replace {address}/64 dev ens3 nodad\n" for address in ADDRESSES.values())

MACHINE = """
import pathlib, subprocess, sys
from proa.lab.services.metadata.server import serve
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import client, find_named

subprocess.run(["ip", "-batch", "-"], check=True)
machine = Machine(pathlib.Path.cwd(), None, None)
for cloud in sys.argv[1:]:
    with serve(cloud, address=("::", 80)):
        source = find_named(cloud, "", machine, client.Timeouts(deadline=10, grace=0))
    print(source.problems or source.metadata.cloud)
"""


def test_a_machine_with_only_ipv6_reads_the_service_of_its_cloud(tmp_path: Path) -> None:
    (tmp_path / "sys/class/net/ens3").mkdir(parents=True)
    command = ["unshare", "--net", sys.executable, "-c", MACHINE, *ADDRESSES]
    environ = {**os.environ, "PYTHONPATH": str(Path(proa.__file__).parents[1])}
    output = subprocess.check_output(command, input=NETWORK, text=True, cwd=tmp_path, env=environ)
    assert output.splitlines() == list(ADDRESSES)
