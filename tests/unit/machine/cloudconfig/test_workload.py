"""A document enables the extensions that it needs, and declares kernel arguments."""

import json

import pytest

from proa.machine.cloudconfig.apply.earlier_releases import has_made
from proa.machine.cloudconfig.changes import (
    CommandUnit,
    CommandUnits,
    EnableUnit,
    MountLine,
    WriteFile,
    fingerprint,
)
from support.cloudconfig import plan

DOWNLOAD = "proa-extension-download.service"
MOUNT = "[Mount]\nWhat=nas:/a\nWhere=/a\nType = nfs4\n"


def changes(body):
    result = plan(f"#cloud-config\n{body}".encode())
    assert result.problems == ()
    return list(result.changes)


def files(planned):
    return {one.path: one.content.decode() for one in planned if isinstance(one, WriteFile)}


def test_an_nfs_mount_enables_its_extension_and_waits_for_the_download():
    planned = changes("mounts: [['nas:/a', /a, nfs]]")
    assert files(planned) == {"/etc/proa/extensions/boot": "nfs\n"}
    (line,) = (one for one in planned if isinstance(one, MountLine))
    assert f"x-systemd.after={DOWNLOAD}" in line.options.split(",")
    assert planned.index(CommandUnit(DOWNLOAD, "start")) < planned.index(line)


@pytest.mark.parametrize(
    "document",
    [
        {"coreos": {"units": [{"name": "a.mount", "content": MOUNT}]}},
        {"write_files": [{"path": "/etc/systemd/system/a.mount", "content": MOUNT}]},
    ],
)
def test_so_does_a_mount_unit(document):
    written = files(changes(json.dumps(document)))
    assert written["/etc/proa/extensions/boot"] == "nfs\n"
    assert f"After={DOWNLOAD}" in written["/etc/systemd/system/a.mount.d/10-proa-extension.conf"]
    other = json.dumps(document).replace("nfs4", "nfsd")
    assert "/etc/proa/extensions/boot" not in files(changes(other))


def test_only_the_units_of_an_extension_wait_for_the_final_stage():
    units = [{"name": n, "command": "start"} for n in ("wg-quick@a.service", "docker.service")]
    *_, early, late = changes(json.dumps({"packages": ["wireguard"], "coreos": {"units": units}}))
    assert early == CommandUnits((CommandUnit("docker.service", "start"),))
    assert late == CommandUnit("wg-quick@a.service", "start", "final")


def test_an_update_does_not_enable_the_unit_of_an_extension_again():
    planned = changes("packages: [podman]\ncoreos: {units: [{name: podman.socket, enable: true}]}")
    (late,) = (one for one in planned if isinstance(one, EnableUnit))
    assert late.stage == "final"
    assert has_made(late, planned, {late.identity: fingerprint(EnableUnit("podman.socket"))})


def test_an_invalid_kernel_argument_rejects_the_document():
    result = plan(b"#cloud-config\nproa: {kernel_arguments: {should_exist: [a, 'b=\";reboot']}}")
    assert (result.refused, result.changes) == (True, ())
    assert "is not one word" in result.problems[0].message


def test_the_reboot_manager_looks_after_kernel_arguments():
    planned = changes("proa: {kernel_arguments: {should_exist: [nosmt]}}")
    assert files(planned) == {"/etc/proa/kernel-arguments/boot": "nosmt\n"}
    assert planned[-1] == CommandUnit("proa-kernel-arguments.service", "start")


def test_kubernetes_enables_its_extension_but_does_not_undo_an_upgrade():
    cluster = f"cluster: {{join: 'http://192.0.2.1/v1/join/a#{'s' * 43}'}}"
    planned = changes(f"proa: {{{cluster}, kubernetes: {{version: '1.34'}}}}")
    extension = WriteFile("/etc/proa/extensions/kubernetes", b"kubernetes-1-34\n", overwrite=False)
    assert planned.index(extension) < planned.index(CommandUnit(DOWNLOAD, "start"))
    assert 'NETWORK="vxlan"' in files(planned)["/etc/proa/kubernetes.conf"]


@pytest.mark.parametrize(
    "keys",
    [
        "network: none",
        "version: 1.34.3",
        "version: '1.34', network: cilium",
        "version: '1.34', pods: 10.96.0.0/12",
        "version: '1.34', pods: 10.244.0.0/24",
    ],
)
def test_kubernetes_does_not_start_with_a_mistake_in_its_settings(keys):
    result = plan(f"#cloud-config\nproa: {{kubernetes: {{{keys}}}}}".encode())
    assert result.problems
    assert "/etc/proa/kubernetes.conf" not in files(result.changes)
