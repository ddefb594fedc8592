"""Local sources, such as disks and hypervisors, are found without a network."""

from __future__ import annotations

import base64
import gzip
import json
import os
import socket
import struct
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest

from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import (
    Source,
    find,
    find_named,
    find_online,
    fingerprint,
    locate,
    wants_network,
)
from proa.machine.cloudconfig.sources.clouds import azure
from proa.machine.cloudconfig.sources.xen import read as xen_read
from proa.machine.system import CommandFailed

KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIJ9x me@here"
DOCUMENT = b"#cloud-config\npassword: swordfish\n"
VMWARE = {"sys/class/dmi/id/sys_vendor": b"VMware, Inc.\n"}
AZURE = {"sys/class/dmi/id/chassis_asset_tag": b"7783-7084-3265-9085-8269-3286-77\n"}


class Guest:
    """A fake machine: a root directory, programs, and disks that are copied there when mounted."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.disks: dict[str, dict[str, bytes]] = {}
        self.slow_disks: dict[str, dict[str, bytes]] = {}
        self.mounts: list[tuple[str, ...]] = []
        self.programs: dict[str, Callable[[str], bytes | None]] = {}
        self.machine = Machine(root, self.run, lambda _: None, ask=self.ask)

    def files(self, files: dict[str, bytes]) -> None:
        for name, content in files.items():
            path = self.root / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)

    def plug(self, label: str, files: dict[str, bytes], device: str = "") -> None:
        device = device or f"dev/disk/by-label/{label}"
        self.disks[Path(device).name] = files
        self.files({device: b""})

    def run(self, command: Sequence[str], stdin: bytes) -> None:
        if command[:2] == ("udevadm", "settle"):
            for label, files in self.slow_disks.items():
                self.plug(label, files)
        if command[0] == "mount":
            self.mounts.append(tuple(command))
            place = Path(command[-1])
            for name, content in self.disks[Path(command[-2]).name].items():
                path = place / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
        if command[0] == "umount":
            for path in sorted(Path(command[-1]).rglob("*"), reverse=True):
                path.rmdir() if path.is_dir() else path.unlink()

    def ask(self, command: Sequence[str], stdin: bytes) -> tuple[int, str]:
        if command[0] not in self.programs:
            raise CommandFailed(f"{command[0]} is not installed")
        output = self.programs[command[0]](command[-1])
        return (1, "") if output is None else (0, output.decode())

    def find(self) -> Source | None:
        return find(self.machine)

    def found(self) -> Source:
        source = self.find()
        assert source is not None
        return source


@pytest.fixture
def guest(tmp_path: Path) -> Guest:
    return Guest(tmp_path)


def test_a_disk_that_appears_slowly_has_precedence_over_the_oem(guest: Guest) -> None:
    guest.plug("OEM", {"cloud-config.yml": b"#cloud-config\n"})
    guest.slow_disks["cidata"] = {"meta-data": b"", "user-data": DOCUMENT}
    assert guest.found().user_data == DOCUMENT


# Config drive.


def drive(prefix: str = "", **metadata: object) -> dict[str, bytes]:
    latest = "openstack/latest"
    return {
        f"{latest}/meta_data.json": json.dumps(metadata).encode(),
        f"{latest}/user_data": DOCUMENT,
    }


def test_a_config_drive_is_read_completely(guest: Guest) -> None:
    guest.plug(
        "config-2",
        {
            **drive(uuid="i-1", hostname="web-1", public_keys={"a": KEY}, availability_zone="az-1"),
            "openstack/latest/network_data.json": b'{"links": []}',
            "openstack/latest/vendor_data.json": b'{"cloud-init": "#cloud-config\\n"}',
            "ec2/latest/meta-data.json": b'{"local-ipv4": "10.0.0.5", "public-ipv4": ""}',
        },
    )
    source = guest.found()
    assert source.user_data == DOCUMENT
    assert source.vendor_data == b"#cloud-config\n"
    assert source.problems == ()
    metadata = source.metadata
    assert (metadata.instance_id, metadata.hostname, metadata.zone) == ("i-1", "web-1", "az-1")
    assert metadata.ssh_keys == (KEY,)
    assert metadata.addresses == {"private_ipv4": "10.0.0.5"}
    assert metadata.network == ("openstack", b'{"links": []}')
    assert metadata.raw["uuid"] == "i-1"
    assert source.tried[0].outcome == "used"


def test_the_interfaces_file_on_a_config_drive_of_rackspace_is_read(guest: Guest) -> None:
    files = drive(network_config={"name": "network_config", "content_path": "/content/0000"})
    files["openstack/content/0000"] = b"auto lo\niface lo inet loopback\n"
    guest.plug("config-2", files)
    assert guest.found().metadata.network == ("eni", b"auto lo\niface lo inet loopback\n")


@pytest.mark.parametrize(
    "path", ["../../../etc/shadow", "/content/../../../../etc/shadow", "a\0b", "", 7, "/", "a b"]
)
def test_a_path_on_a_drive_cannot_leave_it(guest: Guest, path: object) -> None:
    guest.files({"etc/shadow": b"root:swordfish\n"})
    guest.plug("config-2", drive(network_config={"content_path": path}))
    source = guest.found()
    assert source.metadata.network is None
    assert source.user_data == DOCUMENT


def test_vendor_data2_of_openstack_is_used_without_vendor_data(
    guest: Guest,
) -> None:
    second = b'{"cloud-init": {"cloud-init": "#cloud-config\\n"}}'
    guest.plug("config-2", {**drive(), "openstack/latest/vendor_data2.json": second})
    assert guest.found().vendor_data == b"#cloud-config\n"


def test_vendor_data_of_openstack_may_be_a_json_string(guest: Guest) -> None:
    guest.plug("config-2", {**drive(), "openstack/latest/vendor_data.json": b'"#cloud-config"'})
    assert guest.found().vendor_data == b"#cloud-config"


def test_damaged_vendor_data_does_not_reject_user_data(guest: Guest) -> None:
    guest.plug("config-2", {**drive(), "openstack/latest/vendor_data.json": b"["})
    source = guest.found()
    assert not source.unread
    assert source.vendor_data is None
    assert "vendor_data.json" in source.problems[0].message


def test_a_9p_share_is_mounted(guest: Guest) -> None:
    device = "sys/bus/virtio/devices/virtio0"
    guest.files({f"{device}/device": b"0x0009", f"{device}/mount_tag": b"config-2\0"})
    guest.disks["config-2"] = drive(uuid="i-9")
    assert guest.found().metadata.instance_id == "i-9"
    (command,) = guest.mounts
    assert command[:3] == ("mount", "-t", "9p")
    assert "trans=virtio,version=9p2000.L" in command[4]


# NoCloud.


def test_all_files_of_a_nocloud_disk_are_read(guest: Guest) -> None:
    guest.plug(
        "cidata",
        {
            "meta-data": f"instance-id: i-1\npublic-keys:\n- {KEY}\n".encode(),
            "user-data": DOCUMENT,
            "vendor-data": b"#cloud-config\n",
            "network-config": b"version: 2\n",
        },
    )
    source = guest.found()
    assert (source.user_data, source.vendor_data) == (DOCUMENT, b"#cloud-config\n")
    assert source.metadata.network == ("cloud-init", b"version: 2\n")
    assert source.metadata.ssh_keys == (KEY,)
    assert source.problems == ()


def test_the_kernel_command_line_takes_precedence_over_a_nocloud_disk(guest: Guest) -> None:
    guest.files({"proc/cmdline": b"ds=nocloud;h=web-9;i=i-9\n"})
    guest.plug("CIDATA", {"meta-data": b"instance-id: i-1\nlocal-hostname: web-2\nregion: r\n"})
    metadata = guest.found().metadata
    assert (metadata.instance_id, metadata.hostname, metadata.region) == ("i-9", "web-9", "r")


def test_the_kernel_command_line_can_set_the_hostname_without_a_disk(guest: Guest) -> None:
    guest.files({"proc/cmdline": b"ds=nocloud;h=web-9;i=i-9\n"})
    source = guest.found()
    assert (source.metadata.instance_id, source.metadata.hostname) == ("i-9", "web-9")
    assert not source.user_data


def test_ds_nocloud_alone_is_not_a_source(guest: Guest) -> None:
    guest.files({"proc/cmdline": b"ds=nocloud\n"})
    assert guest.find() is None


def test_a_seed_directory_on_the_kernel_command_line_is_read(guest: Guest) -> None:
    guest.files(
        {"proc/cmdline": b"ds=nocloud;s=file:///srv/seed/\n", "srv/seed/user-data": DOCUMENT}
    )
    guest.plug("config-2", drive())
    assert guest.found().name == "NoCloud directory /srv/seed/"


def test_the_seed_directory_of_cloud_init_is_read(guest: Guest) -> None:
    folder = "var/lib/cloud/seed/nocloud"
    guest.files({f"{folder}/user-data": DOCUMENT, f"{folder}/meta-data": b"instance-id: i-1\n"})
    source = guest.found()
    assert (source.user_data, source.metadata.instance_id) == (DOCUMENT, "i-1")


@pytest.mark.parametrize("folder", ["var/lib/proa/seed", "run/proa/memory/seed"])
def test_what_an_installer_wrote_comes_before_the_disks_of_a_provider(
    guest: Guest, folder: str
) -> None:
    guest.files({f"{folder}/user-data": DOCUMENT, f"{folder}/meta-data": b"local-hostname: web-1"})
    before = fingerprint(guest.machine, locate(guest.machine))
    guest.files({f"{folder}/network-config": b"version: 2"})
    assert before not in (None, fingerprint(guest.machine, locate(guest.machine)))
    guest.plug("config-2", drive())
    guest.plug("cidata", {"user-data": b"#cloud-config\n"})
    source = guest.found()
    assert (source.name, source.metadata.hostname) == (f"NoCloud directory /{folder}/", "web-1")


def test_an_empty_configuration_on_a_cd_is_ignored(guest: Guest) -> None:
    guest.files({"run/proa/memory/cloud-config.yml": b"\n" * 1000})
    assert guest.find() is None


def test_network_interfaces_in_the_metadata_are_read(guest: Guest) -> None:
    guest.plug("cidata", {"meta-data": b"network-interfaces: |\n  auto lo\n"})
    assert guest.found().metadata.network == ("eni", b"auto lo\n")


def test_seedfrom_is_downloaded_later(guest: Guest) -> None:
    guest.plug("cidata", {"meta-data": b"seedfrom: http://127.0.0.1:9/a/\ninstance-id: i-1\n"})
    source = guest.found()
    assert (source.follow, source.follow_seed) == ("http://127.0.0.1:9/a/", True)
    assert wants_network(guest.machine, source)
    assert source.metadata.instance_id == "i-1"


def test_seedfrom_can_be_a_directory_that_is_named_after_the_machine(guest: Guest) -> None:
    guest.files({"sys/class/dmi/id/product_serial": b"S1"})
    guest.plug("cidata", {"meta-data": b"seedfrom: file:///srv/__dmi.system-serial-number__/"})
    assert "has no user-data" in find_online(guest.machine, guest.found()).problems[0].message
    guest.files({"srv/S1/user-data": DOCUMENT, "srv/S1/meta-data": b"seedfrom: /again/"})
    source = find_online(guest.machine, guest.found())
    assert (source.user_data, source.follow, source.problems) == (DOCUMENT, "", ())


# systemd credentials and QEMU's fw_cfg.


@pytest.mark.parametrize("name", ["proa.cloud-config", "cloud-config", "user-data"])
def test_user_data_can_be_a_system_credential(guest: Guest, name: str) -> None:
    folder = "run/credentials/@system"
    guest.files({f"{folder}/{name}": DOCUMENT, f"{folder}/meta-data": b"local-hostname: web-1\n"})
    source = guest.found()
    assert source.name == f'systemd credential "{name}"'
    assert (source.user_data, source.metadata.hostname) == (DOCUMENT, "web-1")


def test_credentials_of_the_service_take_precedence_over_those_of_the_system(
    guest: Guest, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest.files({"run/credentials/@system/user-data": b"", "own/user-data": DOCUMENT})
    monkeypatch.setenv("CREDENTIALS_DIRECTORY", str(guest.root / "own"))
    assert guest.found().user_data == DOCUMENT


def test_other_credentials_are_ignored(guest: Guest) -> None:
    guest.files({"run/credentials/@system/tmpfiles.extra": b"x"})
    assert guest.find() is None


@pytest.mark.parametrize(
    "name",
    [
        "opt/org.proa/user-data",
        "opt/io.cloud-init/cloud-init/user-data",
        "opt/com.coreos/config",
        "opt/org.flatcar-linux/config",
    ],
)
def test_user_data_can_come_from_fw_cfg(guest: Guest, name: str) -> None:
    # As in sysfs, where by_name contains links to by_key.
    guest.files({"sys/firmware/qemu_fw_cfg/by_key/42/raw": DOCUMENT})
    link = guest.root / "sys/firmware/qemu_fw_cfg/by_name" / name
    link.parent.mkdir(parents=True)
    link.symlink_to(guest.root / "sys/firmware/qemu_fw_cfg/by_key/42")
    source = guest.found()
    assert source.name == f"QEMU fw_cfg {name}"
    assert source.user_data == DOCUMENT


def test_metadata_can_come_from_fw_cfg(guest: Guest) -> None:
    folder = "sys/firmware/qemu_fw_cfg/by_name/opt/org.proa"
    meta = b"instance-id: i-1\n"
    guest.files({f"{folder}/user-data/raw": DOCUMENT, f"{folder}/meta-data/raw": meta})
    assert guest.found().metadata.instance_id == "i-1"


def test_flatcars_fw_cfg_does_not_replace_the_disk_of_a_machine(guest: Guest) -> None:
    guest.files({"sys/firmware/qemu_fw_cfg/by_name/opt/org.flatcar-linux/config/raw": b"{}"})
    guest.slow_disks["cidata"] = {"user-data": DOCUMENT}
    assert guest.found().user_data == DOCUMENT


# VMware and OVF.

OVF = """<?xml version="1.0" encoding="UTF-8"?>
<Environment xmlns="http://schemas.dmtf.org/ovf/environment/1"
    xmlns:oe="http://schemas.dmtf.org/ovf/environment/1">
  <PropertySection>
    {}
  </PropertySection>
</Environment>
"""


def properties(**values: str) -> bytes:
    lines = (
        f'<Property oe:key="{name.replace("__", ".")}" oe:value="{value}"/>'
        for name, value in values.items()
    )
    return OVF.format("\n".join(lines)).encode()


ENCODED = base64.b64encode(DOCUMENT).decode()


@pytest.mark.parametrize("label", ["OVF\\x20ENV", "OVF-TRANSPORT", "ovfenv", "ovf\\x20env"])
def test_an_ovf_environment_of_coreos_is_read(guest: Guest, label: str) -> None:
    values = {
        "guestinfo__coreos__config__data": ENCODED,
        "guestinfo__coreos__config__data__encoding": "base64",
        "guestinfo__hostname": "web-1",
        "guestinfo__interface__0__name": "ens192",
        "guestinfo__interface__0__dhcp": "no",
        "guestinfo__interface__0__ip__0__address": "10.0.0.5/24",
        "guestinfo__interface__0__route__0__gateway": "10.0.0.1",
        "guestinfo__interface__0__route__0__destination": "0.0.0.0/0",
        "guestinfo__dns__server__0": "10.0.0.53",
    }
    guest.plug(label, {"ovf-env.xml": properties(**values)})
    source = guest.found()
    assert (source.user_data, source.metadata.hostname) == (DOCUMENT, "web-1")
    assert source.metadata.network is not None
    kind, data = source.metadata.network
    assert kind == "vmware"
    assert json.loads(data) == {
        "interface.0.name": "ens192",
        "interface.0.dhcp": "no",
        "interface.0.ip.0.address": "10.0.0.5/24",
        "interface.0.route.0.gateway": "10.0.0.1",
        "interface.0.route.0.destination": "0.0.0.0/0",
        "dns.server.0": "10.0.0.53",
    }


def test_an_ovf_environment_of_cloud_init_is_read(guest: Guest) -> None:
    values = {"user-data": ENCODED, "instance-id": "i-1", "hostname": "web-1", "public-keys": KEY}
    guest.plug("OVFENV", {"ovf-env.xml": properties(**values)})
    source = guest.found()
    assert source.user_data == DOCUMENT
    assert source.metadata == Metadata("i-1", "web-1", (KEY,))


@pytest.mark.parametrize("name", ["coreos", "ignition"])
def test_the_url_in_an_ovf_environment_is_downloaded_later(guest: Guest, name: str) -> None:
    values = {f"guestinfo__{name}__config__url": "http://a/b"}
    guest.plug("OVFENV", {"ovf-env.xml": properties(**values)})
    assert guest.found().follow == "http://a/b"


def test_an_ovf_environment_with_only_unknown_properties_is_ignored(guest: Guest) -> None:
    guest.plug("OVFENV", {"ovf-env.xml": properties(other="x")})
    assert guest.find() is None


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"<a", "not XML"),
        (b"", "not XML"),
        (b"<!DOCTYPE a [<!ENTITY b 'c'>]><a>&b;</a>", "a document type (DTD) is not allowed"),
        (
            b"<!DOCTYPE a [<!ENTITY b SYSTEM 'file:///etc/shadow'>]><a>&b;</a>",
            "a document type (DTD) is not allowed",
        ),
        (b"<a>" * 40 + b"</a>" * 40, "nested deeper"),
        (b"<?xml version='1.0' encoding='nonsense'?><a/>", "not XML"),
        (b"<a>&undefined;</a>", "not XML"),
    ],
)
def test_invalid_and_malicious_xml_is_rejected(guest: Guest, data: bytes, reason: str) -> None:
    guest.plug("OVFENV", {"ovf-env.xml": data})
    source = guest.found()
    assert source.unread
    assert reason in source.problems[0].message


def vmware_tool(values: dict[str, str]) -> Callable[[str], bytes | None]:
    def run(request: str) -> bytes | None:
        name = request.removeprefix("info-get guestinfo.")
        return f"{values[name]}\n".encode() if name in values else None

    return run


@pytest.mark.parametrize("tool", ["vmware-rpctool", "vmtoolsd"])
def test_guestinfo_values_of_cloud_init_are_read(guest: Guest, tool: str) -> None:
    metadata = (
        f"instance-id: i-1\nlocal-hostname: web-1\npublic-keys: [{KEY}]\n"
        "network: {version: 2, a: [x y, null]}\n"
    )
    guest.files(VMWARE)
    guest.programs[tool] = vmware_tool(
        {
            "userdata": base64.b64encode(gzip.compress(DOCUMENT)).decode(),
            "userdata.encoding": "gzip+base64",
            "metadata": base64.b64encode(metadata.encode()).decode(),
            "metadata.encoding": "base64",
            "vendordata": "#cloud-config",
        }
    )
    source = guest.found()
    assert source.problems == ()
    assert (source.user_data, source.vendor_data) == (DOCUMENT, b"#cloud-config")
    assert (source.metadata.instance_id, source.metadata.hostname) == ("i-1", "web-1")
    assert source.metadata.ssh_keys == (KEY,)
    assert source.metadata.network == (
        "cloud-init",
        b'{"version": 2, "a": ["x y", null]}',
    )


def test_an_encoded_network_in_the_metadata_is_decoded(guest: Guest) -> None:
    encoded = base64.b64encode(b"version: 1\n").decode()
    metadata = f'{{"network": "{encoded}", "network.encoding": "base64"}}'
    guest.files(VMWARE)
    guest.programs["vmware-rpctool"] = vmware_tool({"metadata": metadata})
    assert guest.found().metadata.network == ("cloud-init", b"version: 1\n")


def test_an_ovf_environment_in_guestinfo_is_read_unless_it_is_overridden(guest: Guest) -> None:
    values = {"guestinfo__userdata": ENCODED, "guestinfo__userdata__encoding": "base64"}
    values |= {"local-hostname": "web-1", "instance-id": "id-ovf", "network-config": "YTogYg=="}
    guestinfo = {"ovfEnv": properties(**values).decode(), "metadata": "instance-id: i-1"}
    guest.files(VMWARE)
    guest.programs["vmware-rpctool"] = vmware_tool(guestinfo)
    source = guest.found()
    assert (source.user_data, source.metadata.network) == (DOCUMENT, ("cloud-init", b"a: b"))
    assert (source.metadata.instance_id, source.metadata.hostname) == ("i-1", "web-1")
    guestinfo["userdata"] = "#cloud-config"
    assert guest.found().user_data == b"#cloud-config"


def test_a_damaged_guestinfo_value_is_rejected(guest: Guest) -> None:
    guest.files(VMWARE)
    guest.programs["vmware-rpctool"] = vmware_tool(
        {"userdata": "***", "userdata.encoding": "b64", "hostname": "web-1"}
    )
    source = guest.found()
    assert source.unread
    assert source.metadata.hostname == "web-1"
    assert "guestinfo.userdata is not base64" in source.problems[0].message


def test_a_vmware_guest_without_values_has_no_source(guest: Guest) -> None:
    guest.files(VMWARE)
    guest.programs["vmware-rpctool"] = vmware_tool({})
    assert guest.find() is None


def test_a_vmware_guest_without_the_tool_causes_a_warning(guest: Guest) -> None:
    guest.files(VMWARE)
    source = guest.found()
    assert not source.unread
    assert "without vmware-rpctool (open-vm-tools)" in source.problems[0].message
    guest.plug("cidata", {"user-data": DOCUMENT})  # other sources still work
    assert guest.found().user_data == DOCUMENT


# Azure.

AZURE_XML = """<?xml version="1.0" encoding="utf-8"?>
<Environment xmlns="http://schemas.dmtf.org/ovf/environment/1"
    xmlns:wa="http://schemas.microsoft.com/windowsazure">
  <wa:ProvisioningSection><wa:Version>1.0</wa:Version>
    <LinuxProvisioningConfigurationSet xmlns="http://schemas.microsoft.com/windowsazure">
      <ConfigurationSetType>LinuxProvisioningConfiguration</ConfigurationSetType>
      <HostName>web-1</HostName><UserName>core</UserName><UserPassword>swordfish</UserPassword>
      <SSH><PublicKeys><PublicKey><Fingerprint>F</Fingerprint><Path>/p</Path>
        <Value>{key}</Value></PublicKey></PublicKeys></SSH>
      <CustomData>{data}</CustomData>
    </LinuxProvisioningConfigurationSet>
  </wa:ProvisioningSection>
</Environment>
"""


def azure_xml() -> bytes:
    return AZURE_XML.format(key=KEY, data=ENCODED).encode()


def test_the_provisioning_disc_of_azure_is_stored_without_the_password(
    guest: Guest,
) -> None:
    guest.plug("", {"ovf-env.xml": azure_xml()}, device="dev/sr0")
    for disc_exists in (True, False):
        if not disc_exists:
            (guest.root / "dev/sr0").unlink()
        source = azure.provisioning_disc(guest.machine)
        assert source is not None
        assert source.user_data == DOCUMENT
        assert (source.metadata.hostname, source.metadata.ssh_keys) == ("web-1", (KEY,))
    copy = guest.root / "var/lib/waagent/ovf-env.xml"
    assert b"swordfish" not in copy.read_bytes()
    assert copy.stat().st_mode & 0o777 == 0o600


def test_a_disc_in_the_format_of_azure_also_works_elsewhere(guest: Guest) -> None:
    guest.plug("OVFENV", {"ovf-env.xml": azure_xml()})
    assert guest.found().user_data == DOCUMENT


def test_on_azure_the_disc_is_read_in_the_network_stage(guest: Guest) -> None:
    guest.files(AZURE)
    guest.plug("OVFENV", {"ovf-env.xml": azure_xml()})
    assert guest.find() is None
    assert wants_network(guest.machine)


SHARED = """<?xml version="1.0" encoding="utf-8"?>
<SharedConfig version="1.0.0.0">
  <Incarnation number="1" instance="web_IN_1" guid="{0}" />
  <Instances>
    <Instance id="web_IN_0" address="10.0.0.4"><InputEndpoints>
      <Endpoint name="ssh" loadBalancedPublicAddress="203.0.113.6:22" /></InputEndpoints></Instance>
    <Instance id="web_IN_1" address="10.0.0.5"><InputEndpoints>
      <Endpoint name="ssh" loadBalancedPublicAddress="203.0.113.7:22" /></InputEndpoints></Instance>
  </Instances>
</SharedConfig>
"""


def find_path(guest: Guest, kind: str, at: str) -> Source | None:
    return find_named(kind, at, guest.machine)


def test_the_directory_of_the_azure_agent_is_read_once_it_is_complete(guest: Guest) -> None:
    folder = "var/lib/waagent"
    guest.files({f"{folder}/CustomData": DOCUMENT, f"{folder}/SharedConfig.xml": SHARED.encode()})
    assert find_path(guest, "waagent", f"/{folder}") is None
    guest.files({f"{folder}/provisioned": b""})
    source = find_path(guest, "waagent", f"/{folder}")
    assert source is not None
    assert source.user_data == DOCUMENT
    assert source.metadata.addresses == {
        "private_ipv4": "10.0.0.5",
        "public_ipv4": "203.0.113.7",
    }


def test_a_source_can_be_selected_by_path(guest: Guest) -> None:
    guest.files({f"srv/drive/{name}": content for name, content in drive(uuid="i-1").items()})
    guest.files({"srv/ovf-env.xml": properties(hostname="web-1"), "srv/user-data": DOCUMENT})
    source = find_path(guest, "config-drive", "/srv/drive")
    assert source is not None
    assert (source.user_data, source.metadata.instance_id) == (DOCUMENT, "i-1")
    source = find_path(guest, "ovf", "/srv/ovf-env.xml")
    assert source is not None
    assert source.metadata.hostname == "web-1"
    for kind, at in (("file", "/srv/user-data"), ("nocloud", "/srv/")):
        source = find_path(guest, kind, at)
        assert source is not None
        assert source.user_data == DOCUMENT
    for kind in ("config-drive", "ovf", "file"):
        assert find_path(guest, kind, "/srv/none") is None


# Xen.


def test_xenstore_read_is_used_without_a_device(guest: Guest) -> None:
    values = {"vm-data/user-data": DOCUMENT, "vm-data/hostname": b"web-1"}

    guest.files({"sys/hypervisor/type": b"xen\n"})
    guest.programs["xenstore-read"] = values.get
    source = guest.found()
    assert (source.user_data, source.metadata.hostname) == (DOCUMENT, "web-1")


def test_a_xen_guest_without_vm_data_has_no_source(guest: Guest) -> None:
    guest.files({"sys/hypervisor/type": b"xen\n"})
    assert guest.find() is None


def test_the_protocol_of_xenstore() -> None:
    client, server = socket.socketpair()
    header = struct.Struct("=IIII")

    def store() -> None:
        for _ in range(2):
            kind, request, _, length = header.unpack(server.recv(16))
            path = server.recv(length)
            if path == b"vm-data/user-data\0":
                # The kernel may deliver it in two parts.
                server.sendall(header.pack(kind, request, 0, len(DOCUMENT)) + DOCUMENT[:3])
                server.sendall(DOCUMENT[3:])
            else:
                server.sendall(header.pack(16, request, 0, 7) + b"ENOENT\0")

    with client, server:
        thread = threading.Thread(target=store)
        thread.start()
        assert xen_read(client.fileno(), "vm-data/user-data") == DOCUMENT
        assert xen_read(client.fileno(), "vm-data/none") is None
        thread.join()


@pytest.mark.parametrize(
    "response", [struct.pack("=IIII", 2, 0, 0, 1 << 31), struct.pack("=IIII", 9, 0, 0, 0), b"abc"]
)
def test_an_invalid_response_of_xenstore_is_an_error(response: bytes) -> None:
    client, server = socket.socketpair()
    with client, server:
        server.sendall(response)
        server.shutdown(socket.SHUT_WR)
        with pytest.raises(OSError, match="xenstore"):
            xen_read(client.fileno(), "vm-data/user-data")


# Files.


@pytest.mark.parametrize(
    "path",
    ["var/lib/coreos-vagrant/vagrantfile-user-data", "var/lib/coreos-install/user_data"],
)
def test_files_of_vagrant_and_the_installer_are_read(guest: Guest, path: str) -> None:
    guest.files({path: DOCUMENT})
    source = guest.found()
    assert source.user_data == DOCUMENT
    assert source.name.endswith(path)


def test_the_oem_config_is_vendor_data_if_there_is_user_data(guest: Guest) -> None:
    guest.files({"usr/share/oem/cloud-config.yml": b"#cloud-config\nhostname: oem\n"})
    assert guest.found().user_data == b"#cloud-config\nhostname: oem\n"
    guest.plug("cidata", {"user-data": DOCUMENT})
    source = guest.found()
    assert source.user_data == DOCUMENT
    assert source.vendor_data == b"#cloud-config\nhostname: oem\n"


def test_the_oem_partition_is_mounted_and_read(guest: Guest) -> None:
    guest.plug("OEM", {"cloud-config.yml": DOCUMENT})
    assert guest.found().user_data == DOCUMENT
    assert guest.found().name.startswith("OEM partition")


def test_an_oem_config_does_not_replace_the_metadata_service(guest: Guest) -> None:
    guest.files({"usr/share/oem/cloud-config.yml": DOCUMENT})
    guest.files({"sys/class/dmi/id/sys_vendor": b"Hetzner\n"})
    assert guest.find() is None


# Choosing a source.


def test_the_first_valid_source_is_used(guest: Guest) -> None:
    guest.plug("config-2", {"openstack/latest/meta_data.json": b"["})
    guest.plug("cidata", {"user-data": DOCUMENT})
    source = guest.found()
    assert source.user_data == DOCUMENT
    assert [tried.outcome for tried in source.tried] == [
        "meta_data.json is not JSON; ignored",
        "used",
    ]


def test_a_damaged_source_is_reported_if_there_is_no_other(guest: Guest) -> None:
    guest.plug("config-2", {"openstack/latest/meta_data.json": b"["})
    source = guest.found()
    assert source.unread
    assert source.tried[0].outcome == "meta_data.json is not JSON; ignored"


def test_the_metadata_service_is_used_if_a_disk_is_damaged(guest: Guest) -> None:
    guest.files({"sys/class/dmi/id/product_name": b"OpenStack Nova\n"})
    guest.plug("config-2", {"openstack/latest/meta_data.json": b"["})
    assert guest.find() is None
    assert wants_network(guest.machine)


def test_an_invalid_setting_is_reported_without_a_source(guest: Guest) -> None:
    guest.files({"proc/cmdline": b"proa.datasource=nocluod\n"})
    assert 'did you mean "nocloud"' in str(guest.found().problems[0])


def test_an_unreadable_oem_config_only_causes_a_warning(guest: Guest) -> None:
    oem = guest.root / "usr/share/oem/cloud-config.yml"
    oem.parent.mkdir(parents=True)
    oem.symlink_to(guest.root / "proc/cmdline")
    guest.files({"proc/cmdline": b"quiet\n"})
    guest.plug("cidata", {"user-data": DOCUMENT})
    source = guest.found()
    assert not source.unread
    assert "symbolic link" in source.problems[0].message


def test_a_url_on_the_kernel_command_line_takes_precedence_over_a_disk(guest: Guest) -> None:
    guest.files({"proc/cmdline": b"cloud-config-url=http://a/b\n"})
    guest.plug("config-2", drive(hostname="web-1"))
    source = guest.found()
    assert (source.user_data, source.follow) == (None, "http://a/b")
    assert source.metadata.hostname == "web-1"
    assert "the kernel command line names another" in source.problems[0].message


def test_a_nocloud_url_takes_precedence_over_a_disk(guest: Guest) -> None:
    guest.files({"proc/cmdline": b"ds=nocloud;s=http://a/\n"})
    guest.plug("config-2", drive(hostname="web-1"))
    assert guest.find() is None


def test_a_machine_without_a_source_does_not_use_the_network(guest: Guest) -> None:
    assert guest.find() is None
    assert not wants_network(guest.machine)
    assert find_online(guest.machine) is None


def test_a_complete_source_needs_no_network(guest: Guest) -> None:
    guest.plug("config-2", drive())
    source = guest.found()
    assert not wants_network(guest.machine, source)
    assert find_online(guest.machine, source) is source


def test_the_fingerprint_of_a_disk_ignores_empty_sectors_at_the_end(
    guest: Guest,
) -> None:
    guest.plug("config-2", {})
    fingerprints = set()
    for content in (b"a", b"a" + bytes(5000), b"b", bytes(2048) + b"a", b"a" + bytes(2047) + b"a"):
        guest.files({"dev/disk/by-label/config-2": content.ljust(1 << 20, b"\0")})
        fingerprints.add(fingerprint(guest.machine, locate(guest.machine)))
    assert len(fingerprints) == 4
    assert guest.mounts == []


@pytest.mark.parametrize("size", [0, 5 << 20])
def test_empty_and_large_disks_have_no_fingerprint(guest: Guest, size: int) -> None:
    guest.plug("config-2", {})
    guest.files({"dev/disk/by-label/config-2": bytes(size)})
    assert fingerprint(guest.machine, locate(guest.machine)) is None


def test_the_repr_of_a_source_contains_no_secrets(guest: Guest) -> None:
    guest.plug("config-2", drive(public_keys={"a": KEY}))
    source = guest.found()
    assert "swordfish" not in repr(source)
    assert KEY not in repr(source)


def test_a_machine_without_a_source_loads_no_parsers(tmp_path: Path) -> None:
    code = (
        "import sys; from pathlib import Path; "
        "from proa.machine.cloudconfig.machine import Machine; "
        "from proa.machine.cloudconfig.sources import find, wants_network; "
        f"machine = Machine(Path({str(tmp_path)!r}), lambda *_: None, print); "
        "find(machine); wants_network(machine); "
        "heavy = {'http.client', 'ssl', 'yaml', 'json', 'xml'}; "
        "print(*(m for m in sys.modules if m in heavy or '.clouds.' in m))"
    )
    environ = {**os.environ, "PYTHONPATH": str(Path(azure.__file__).parents[5])}
    result = subprocess.run(
        [sys.executable, "-c", code], env=environ, capture_output=True, check=True
    )
    assert result.stdout.decode().split() == []
