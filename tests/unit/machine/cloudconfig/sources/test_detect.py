"""Proa detects the source of the configuration locally and only contacts that source."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig.machine import Machine
from proa.machine.cloudconfig.sources import wants_network
from proa.machine.cloudconfig.sources.client import TIMEOUTS
from proa.machine.cloudconfig.sources.clouds import CLOUDS
from proa.machine.cloudconfig.sources.detect import KINDS, deadline, detect
from proa.machine.cloudconfig.sources.facts import LABELS, Facts, gather, value_of, words
from proa.machine.cloudconfig.sources.race import racers
from proa.machine.system import proxy

USUAL = ""  # the addresses in the table of clouds


def facts(cmdline: str = "", **dmi: str) -> Facts:
    return Facts(cmdline=words(cmdline), dmi=dmi)


def network(machine_facts: Facts) -> list[tuple[str, str]]:
    return [(candidate.kind, candidate.at) for candidate in detect(machine_facts).network]


def local(machine_facts: Facts) -> list[str]:
    return [candidate.kind for candidate in detect(machine_facts).local]


# Detection of the cloud.


@pytest.mark.parametrize(
    "dmi",
    [
        {},
        {"sys_vendor": "QEMU", "product_name": "Standard PC (Q35 + ICH9, 2009)"},
        {"sys_vendor": "Dell Inc.", "product_name": "PowerEdge R640", "product_serial": "EC2X9"},
        {"product_serial": "ec2aaaa", "product_uuid": "ec2bbbb"},
        {"chassis_asset_tag": "7783-7084-3265-9085-8269-3286-78"},
    ],
)
def test_a_machine_outside_of_clouds_contacts_no_service(dmi: dict[str, str]) -> None:
    assert network(facts(**dmi)) == []


@pytest.mark.parametrize(
    ("dmi", "kind"),
    [
        ({"sys_vendor": "Amazon EC2"}, "ec2"),
        ({"bios_vendor": "Amazon EC2"}, "ec2"),
        ({"product_serial": "EC2ab-1", "product_uuid": "ec2AB-1"}, "ec2"),
        ({"product_serial": "x.brightbox.com"}, "ec2"),
        ({"chassis_asset_tag": "x.zstack.io"}, "ec2"),
        ({"sys_vendor": "e24cloud"}, "ec2"),
        ({"product_name": "Google Compute Engine"}, "gce"),
        ({"product_serial": "GoogleCloud-1F"}, "gce"),
        ({"chassis_asset_tag": "7783-7084-3265-9085-8269-3286-77"}, "azure"),
        ({"product_name": "OpenStack Nova"}, "openstack"),
        ({"chassis_asset_tag": "OpenTelekomCloud"}, "openstack"),
        ({"sys_vendor": "DigitalOcean"}, "digitalocean"),
        ({"sys_vendor": "Hetzner"}, "hetzner"),
        ({"chassis_asset_tag": "OracleCloud.com"}, "oracle"),
        ({"product_name": "Alibaba Cloud ECS"}, "aliyun"),
        ({"sys_vendor": "Tilaa"}, "ec2"),
        ({"chassis_asset_tag": "Samsung Cloud Platform"}, "openstack"),
        (
            {
                "product_serial": "ec212345-0102-0304-aaaa-0123456789ab",
                "product_uuid": "452321EC-0201-0403-AAAA-0123456789AB",
            },
            "ec2",
        ),
    ],
)
def test_each_cloud_is_detected(dmi: dict[str, str], kind: str) -> None:
    assert network(facts(**dmi)) == [(kind, USUAL)]


@pytest.mark.parametrize(
    ("kind", "hosts"),
    [
        ("ec2", "169.254.169.254 [fd00:ec2::254]"),
        ("gce", "169.254.169.254 [fd20:ce::254]"),
        ("aliyun", "100.100.100.200 [fd00:100::100:200]"),
        ("azure", "169.254.169.254"),
        ("digitalocean", "169.254.169.254"),
        ("oracle", "169.254.169.254 [fd00:c1::a9fe:a9fe]"),
        ("openstack", "169.254.169.254 [fe80::a9fe:a9fe%ens3]"),
        ("hetzner", "169.254.169.254 [fe80::a9fe:a9fe%ens3]"),
    ],
)
def test_a_cloud_has_all_addresses_of_its_service(tmp_path: Path, kind: str, hosts: str) -> None:
    machine = machine_with(tmp_path, {"sys/class/net/ens3/mtu": "", "sys/class/net/lo/mtu": ""})
    (candidate,) = detect(facts(f"proa.datasource={kind}")).network
    urls = [racer.client.base for racer in racers(candidate, machine, TIMEOUTS)]
    assert urls == [f"http://{host}" for host in hosts.split()]


def test_old_ec2_machines_are_detected_by_their_xen_uuid() -> None:
    assert network(Facts(hypervisor="xen", hypervisor_uuid="EC2e1916"))[0] == ("ec2", USUAL)


@pytest.mark.parametrize(
    "option", ["coreos.oem.id=ec2", "flatcar.oem.id=EC2", "ignition.platform.id=aws"]
)
def test_kernel_options_of_coreos_and_flatcar_select_the_cloud(option: str) -> None:
    assert network(facts(option))[0] == ("ec2", USUAL)
    assert network(facts("coreos.oem.id=digitalocean"))[0][0] == "digitalocean"
    assert network(facts("coreos.oem.id=unheard-of")) == []


# The kernel command line.


def test_a_url_on_the_kernel_command_line_takes_precedence_over_the_cloud() -> None:
    machine_facts = facts("cloud-config-url=http://a/b", sys_vendor="Hetzner")
    assert network(machine_facts) == [("url", "http://a/b"), ("hetzner", USUAL)]
    assert [candidate.explicit for candidate in detect(machine_facts).network] == [True, False]


@pytest.mark.parametrize(
    ("line", "url"),
    [
        ("cloud-config-url=http://a", "http://a"),
        ("cloud_config_url=http://a", "http://a"),
        ("cloud-config-url=http://b cloud_config_url=http://a", "http://a"),
        ('quiet "cloud-config-url=http://a?b c"', "http://a?b c"),
        ('cloud-config-url="http://a" quiet', "http://a"),
    ],
)
def test_the_last_url_applies_and_may_be_quoted(line: str, url: str) -> None:
    assert network(facts(line)) == [("url", url)]


@pytest.mark.parametrize("name", ["ignition", "flatcar", "coreos"])
def test_the_kernel_option_of_ignition_replaces_no_other_source(name: str) -> None:
    option = f"{name}.config.url=http://a/b"
    (candidate,) = detect(facts(option)).network
    assert (candidate.kind, candidate.at, candidate.explicit) == ("url", "http://a/b", False)
    assert network(facts(f"cloud-config-url=http://c/ {option}")) == [("url", "http://c/")]
    assert network(facts(option, sys_vendor="Hetzner")) == [("hetzner", USUAL)]
    assert network(facts(f"{name}.config.url=oem:///config.ign")) == []


@pytest.mark.parametrize("url", sorted({url for cloud in CLOUDS.values() for url in cloud.urls}))
def test_neither_a_proxy_nor_a_container_reaches_a_metadata_service(url: str) -> None:
    host = url.removeprefix("http://").strip("[]")
    assert not proxy.choose({"http_proxy": "proxy"}, "http", host, 80)
    if "%" not in host:  # the kernel does not forward to link-local addresses of IPv6
        rules = Path(__file__).parents[5] / "os/rootfs/usr/share/proa/containers.nft"
        assert host in rules.read_text().replace(",", "").split()


def test_nocloud_accepts_a_url_or_a_directory() -> None:
    assert network(facts("ds=nocloud;s=http://a/b/")) == [("nocloud", "http://a/b/")]
    assert network(facts("ds=nocloud-net;s=http://a/b/")) == [("nocloud", "http://a/b/")]
    for line in ("ds=nocloud;s=file:///seed/", "ds=nocloud;seedfrom=/seed/"):
        assert network(facts(line)) == []
        assert [c.at for c in detect(facts(line)).local] == ["/seed/"]


def test_nocloud_can_set_the_hostname_and_instance_id() -> None:
    candidates = detect(facts("ds=nocloud;h=web-1;i=i-1")).local
    assert candidates[0].seed == {"local-hostname": "web-1", "instance-id": "i-1"}
    with_disk = Facts(cmdline=("ds=nocloud;h=web-1",), labels={"cidata": "cidata"})
    (disk,) = detect(with_disk).local
    assert (disk.at, disk.seed) == ("/dev/disk/by-label/cidata", {"local-hostname": "web-1"})


def test_nocloud_can_be_in_the_serial_number() -> None:
    assert network(facts(product_serial="ds=nocloud;s=http://a/")) == [("nocloud", "http://a/")]
    assert network(facts(product_serial="x ds=nocloud;s=http://a/"))[0][0] == "nocloud"
    assert network(facts("ds=nocloud;s=http://b/", product_serial="ds=nocloud;s=http://a/")) == [
        ("nocloud", "http://b/")
    ]


def test_dmi_variables_in_a_url_are_replaced_and_escaped() -> None:
    line = "ds=nocloud;s=http://a/__dmi.chassis-serial-number__/__dmi.nonsense__/"
    assert network(facts(line, chassis_serial="S1")) == [
        ("nocloud", "http://a/S1/__dmi.nonsense__/")
    ]
    assert network(facts(line, chassis_serial="../?x=#")) == [
        ("nocloud", "http://a/..%2F%3Fx%3D%23/__dmi.nonsense__/")
    ]


def test_other_datasources_of_cloud_init_are_ignored() -> None:
    assert detect(facts("ds=ec2;s=http://a")).network == ()


# Local sources.


def test_the_order_of_the_local_sources_is_fixed() -> None:
    machine_facts = Facts(
        cmdline=("ds=nocloud;s=/seed/",),
        dmi={"sys_vendor": "VMware, Inc."},
        labels={label: label for labels in LABELS.values() for label in labels},
        credentials="cloud-config",
        fw_cfg="opt/org.proa/user-data",
        files=("/var/lib/coreos-install/user_data", "/usr/share/oem/cloud-config.yml"),
        hypervisor="xen",
        share="9p",
    )
    assert list(dict.fromkeys(local(machine_facts))) == [
        *("nocloud", "credentials", "fw-cfg", "config-drive", "ovf", "vmware", "xen"),
        *("file", "oem"),
    ]


def test_disks_are_detected_by_label_in_upper_or_lower_case() -> None:
    for label in ("config-2", "CONFIG-2"):
        assert local(Facts(labels={label: label})) == ["config-drive"]
    for label in ("cidata", "CIDATA"):
        assert local(Facts(labels={label: label})) == ["nocloud"]
    assert local(Facts(labels={"ROOT": "ROOT", "OVFX": "OVFX"})) == []


def test_the_disc_of_azure_is_not_a_local_source() -> None:
    tag = "7783-7084-3265-9085-8269-3286-77"
    labels = {"OVF ENV": "OVF\\x20ENV"}
    assert local(Facts(labels=labels)) == ["ovf"]
    assert local(Facts(labels=labels, dmi={"chassis_asset_tag": tag})) == []


def test_a_9p_share_without_a_driver_causes_a_warning() -> None:
    (problem,) = detect(Facts(share="no driver")).problems
    assert "no driver for 9p" in problem.message


# The setting DATASOURCE.


def test_only_the_selected_sources_are_used() -> None:
    dmi = {"sys_vendor": "Hetzner"}
    machine_facts = Facts(
        dmi=dmi, labels={"cidata": "cidata"}, cmdline=("proa.datasource=nocloud",)
    )
    assert local(machine_facts) == ["nocloud"]
    assert network(machine_facts) == []
    hetzner = Facts(dmi=dmi, labels={"cidata": "cidata"}, cmdline=("proa.datasource=hetzner",))
    assert local(hetzner) == []
    assert network(hetzner) == [("hetzner", USUAL)]


def test_a_selected_service_is_used_even_if_it_is_not_detected() -> None:
    assert network(facts("proa.datasource=gce,openstack")) == [("gce", USUAL), ("openstack", USUAL)]
    assert network(facts("proa.datasource=gce@http://10.0.2.2:80")) == [
        ("gce", "http://10.0.2.2:80")
    ]
    # Also if the cloud is detected.
    detected = facts("proa.datasource=ec2@http://10.0.2.2:80", sys_vendor="Amazon EC2")
    assert network(detected) == [("ec2", "http://10.0.2.2:80")]


def test_none_disables_all_sources() -> None:
    machine_facts = Facts(labels={"cidata": "cidata"}, cmdline=("proa.datasource=none",))
    assert (local(machine_facts), network(machine_facts)) == ([], [])


def test_the_command_line_takes_precedence_over_the_setting() -> None:
    settings = {"DATASOURCE": "gce azure"}
    assert [kind for kind, _ in network(Facts(settings=settings))] == ["gce", "azure"]
    both = Facts(settings=settings, cmdline=("proa.datasource=ec2",))
    assert network(both) == [("ec2", USUAL)]


def test_a_misspelt_source_gets_a_suggestion() -> None:
    candidates = detect(facts("proa.datasource=openstak"))
    assert candidates.network == ()
    assert 'unknown source openstak; ignored; did you mean "openstack"?' in str(
        candidates.problems[0]
    )


def test_unknown_and_invalid_settings_cause_warnings() -> None:
    candidates = detect(Facts(settings={"DATASOURCES": "gce", "DEADLINE": "9" * 5000}))
    assert [problem.message for problem in candidates.problems] == [
        "/etc/proa/datasource.conf: unknown setting DATASOURCES; ignored",
        "/etc/proa/datasource.conf: DEADLINE must be a number of seconds up to 600; ignored",
    ]
    assert deadline(Facts(settings={"DEADLINE": "60"})) == 60
    assert deadline(Facts(settings={"DEADLINE": "0"})) is None


# Collecting the facts.


def machine_with(root: Path, files: dict[str, str]) -> Machine:
    for name, content in files.items():
        path = root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(content)
    return Machine(root, lambda *_: None, lambda _: None)


def test_facts_are_read_from_files_of_the_kernel_and_udev(tmp_path: Path) -> None:
    machine = machine_with(
        tmp_path,
        {
            "sys/class/dmi/id/sys_vendor": "Amazon EC2\n",
            "sys/class/dmi/id/product_name": "\n",
            "proc/cmdline": "quiet cloud-config-url=http://a\n",
            "dev/disk/by-label/OVF\\x20ENV": "",
            "run/credentials/@system/cloud-config": "#cloud-config\n",
            "sys/firmware/qemu_fw_cfg/by_name/opt/com.coreos/config/raw": "{}",
            "var/lib/coreos-install/user_data": "",
            "sys/hypervisor/type": "xen\n",
            "dev/xen/xenbus": "",
            "sys/bus/virtio/devices/virtio3/device": "0x0009\n",
            "sys/bus/virtio/devices/virtio3/mount_tag": "config-2\0",
            "etc/proa/datasource.conf": "# words\nDATASOURCE='gce azure' # more\nbroken='\n",
            "usr/share/proa/datasource.conf": "DATASOURCE=ec2\nDEADLINE=60\n",
        },
    )
    machine_facts = gather(machine)
    assert machine_facts.dmi == {"sys_vendor": "Amazon EC2"}
    assert value_of(machine_facts.cmdline, "cloud-config-url") == "http://a"
    assert machine_facts.labels == {"OVF ENV": "OVF\\x20ENV"}
    assert machine_facts.credentials == "cloud-config"
    assert machine_facts.fw_cfg == "opt/com.coreos/config"
    assert machine_facts.files == ("/var/lib/coreos-install/user_data",)
    assert (machine_facts.hypervisor, machine_facts.xenbus, machine_facts.share) == (
        "xen",
        "/dev/xen/xenbus",
        "9p",
    )
    assert machine_facts.settings == {"DATASOURCE": "gce azure", "broken='": "", "DEADLINE": "60"}


def test_an_empty_root_has_no_facts(tmp_path: Path) -> None:
    machine = machine_with(tmp_path, {})
    assert gather(machine) == Facts()
    assert not wants_network(machine)


def test_a_9p_device_without_a_driver_is_detected(tmp_path: Path) -> None:
    machine = machine_with(tmp_path, {"sys/bus/virtio/devices/virtio3/device": "0x0009\n"})
    assert gather(machine).share == "no driver"
    machine = machine_with(tmp_path, {"sys/bus/virtio/devices/virtio3/mount_tag": "files\0"})
    assert gather(machine).share == ""


# Any input.

_WORDS = st.sampled_from(
    [
        *("proa.datasource=", "cloud-config-url=", "ds=nocloud", ";s=", ";h=", ";i=", "http://a"),
        *("file://", "/", "@", ",", "__dmi.system-uuid__", " ", '"', "=", ";", "ec2", "none"),
    ]
)
_LINES = st.lists(st.one_of(_WORDS, st.text(max_size=5)), max_size=12).map("".join)


@given(line=_LINES, serial=_LINES, setting=st.one_of(st.none(), _LINES))
def test_any_command_line_and_serial_number_are_accepted(
    line: str, serial: str, setting: str | None
) -> None:
    settings = {} if setting is None else {"DATASOURCE": setting}
    dmi = {"product_serial": serial, "product_uuid": serial}
    candidates = detect(Facts(cmdline=words(line), dmi=dmi, settings=settings))
    for candidate in (*candidates.local, *candidates.network):
        assert candidate.kind in KINDS
    assert all(str(problem).isprintable() for problem in candidates.problems)
