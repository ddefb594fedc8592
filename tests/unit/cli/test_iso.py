"""``proa iso cidata`` writes a disk from which a machine reads its configuration."""

import gzip
from contextlib import closing
from pathlib import Path

import pycdlib

from proa.machine.cloudconfig.sources import nocloud


def test_the_disk_has_the_config_and_the_hostname(proa):
    config = gzip.compress(b"#cloud-config\ntimezone: UTC\n")
    Path("config").write_bytes(config)
    assert proa("iso cidata --config config --hostname web-1 --out config").status == 2
    assert proa("iso cidata --config config --hostname web-1 --out disk").status == 0
    files = {}
    with closing(pycdlib.PyCdlib()) as disk:
        disk.open("disk")
        assert disk.pvd.volume_identifier.strip() == b"cidata"
        for name in ("user-data", "meta-data"):
            with disk.open_file_from_iso(rr_path=f"/{name}") as file:
                files[name] = file.read()
    assert files["user-data"] == config
    assert nocloud.read("disk", files.get, []).metadata.hostname == "web-1"
