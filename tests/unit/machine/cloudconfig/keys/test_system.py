"""cloud-init's keys for the system, and messages about invalid values."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from proa.machine.cloudconfig import later
from proa.machine.cloudconfig.changes import (
    Disk,
    EnableUnit,
    FileSystem,
    Home,
    MountLine,
    Power,
    SwapFile,
    Trust,
    WriteFile,
)
from proa.machine.cloudconfig.config import Config
from proa.machine.cloudconfig.document.pem import certificates_in
from proa.machine.cloudconfig.keys.commands import quote
from proa.machine.cloudconfig.keys.ending import POSTS
from proa.machine.cloudconfig.keys.ignored import IgnoredKeys
from proa.machine.cloudconfig.keys.system import System
from support import cloudconfig
from support.cloudconfig import load_config, plan, problems_of, skips

PEM = """-----BEGIN CERTIFICATE-----
MIIBfzCCASWgAwIBAgIUZ7a0Xn1m0nC3QWxY1Q2xk5yQm8kwCgYIKoZIzj0EAwIw
FTETMBEGA1UEAwwKUHJvYSBUZXN0czAeFw0yNjAxMDEwMDAwMDBaFw0zNjAxMDEw
MDAwMDBaMBUxEzARBgNVBAMMClByb2EgVGVzdHMwWTATBgcqhkjOPQIBBggqhkjO
PQMBBwNCAAQ=
-----END CERTIFICATE-----
"""


def said(body: str) -> System:
    """Return the system settings of a document, which must have no problems."""
    return cloudconfig.config_of(body).system or System()


def rejected(body: str) -> bool:
    return plan(f"#cloud-config\n{body}".encode()).refused


# Commands.


def test_a_command_that_installs_software_causes_a_warning() -> None:
    body = """runcmd:
- apt-get update
- DEBIAN_FRONTEND=noninteractive apt-get install -y nginx
- [sudo, -E, /usr/bin/dnf, install, nginx]
- echo apt-get
- aptly
"""
    problems = problems_of(body)
    assert [problem.split(",")[0] for problem in problems] == [
        "line 3: warning: runcmd[0] uses apt-get",
        "line 4: warning: runcmd[1] uses apt-get",
        "line 5: warning: runcmd[2] uses dnf",
    ]


@pytest.mark.parametrize(
    ("command", "program", "advice"),
    [
        (
            "curl -fsSL https://get.docker.com | sh",
            "the installer of get.docker.com",
            "installed already",
        ),
        ("ufw allow 22; ufw enable", "ufw", "nft"),
        ("true || sudo apt-get install -y jq", "apt-get", "run it in a container"),
    ],
)
def test_a_command_that_cannot_work_on_proa_causes_a_warning(
    command: str, program: str, advice: str
) -> None:
    (problem,) = problems_of(f"runcmd: ['{command}']\n")
    assert f"runcmd[0] uses {program}, which does not work on Proa: " in problem
    assert advice in problem
    (problem,) = map(str, plan(f"#!/bin/sh\n{command}\n".encode()).problems)
    assert f" uses {program}, which does not work on Proa: " in problem


def test_the_default_user_of_another_system_needs_the_key_user() -> None:
    body = "write_files: [{path: /srv/a, owner: 'ubuntu:ubuntu'}]\n"
    (problem,) = problems_of(body)
    assert 'there is no user ubuntu on Proa; "user: ubuntu" creates it' in problem
    assert problems_of(f"user: ubuntu\n{body}") == []
    (problem,) = problems_of("system_info: {default_user: {name: ubuntu}}\n")
    assert "set user: NAME" in problem


def test_a_list_is_quoted_and_a_string_is_a_line_of_shell() -> None:
    system = said('runcmd:\n- [echo, "it\'s $HOME", 0644]\n- echo a | tr a b\n-\n')
    assert system.runcmd == b"#!/bin/sh\n'echo' 'it'\\''s $HOME' '0644'\necho a | tr a b\n"


def test_without_commands_there_is_no_script() -> None:
    assert said("runcmd: []\nbootcmd:\n").runcmd is None
    assert problems_of("runcmd: echo hi\n") == ["line 2: warning: runcmd must be a list; ignored"]
    problem = problems_of("bootcmd:\n- echo done: all\n")[0]
    assert 'must be a string or a list of strings; quote values that contain ": "' in problem


@given(st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), max_size=40))
def test_a_quoted_word_reaches_the_program_unchanged(word: str) -> None:
    script = f"printf %s {quote(word)}"
    output = subprocess.run(["/bin/sh", "-c", script], capture_output=True, check=True).stdout
    assert output == word.encode()


# Disks.

BY_ID = "/dev/disk/by-id/virtio-data"


def test_partition_tables_with_shares_and_types() -> None:
    system = said(
        f"""
device_aliases: {{data: {BY_ID}}}
disk_setup:
  data: {{table_type: gpt, layout: [25, [50, 82], 25], overwrite: true}}
  sdb: {{layout: true}}
  /dev/vdc: {{layout: false}}
  /dev/vdd: {{table_type: mbr, layout: [50.5, [49.5, 8e]]}}
"""
    )
    assert system.disks.tables == (
        Disk(BY_ID, "gpt", ((25_000, "L"), (50_000, "S"), (25_000, "L")), overwrite=True),
        Disk("/dev/sdb", "mbr", ((100_000, "83"),)),
        Disk("/dev/vdd", "mbr", ((50_500, "83"), (49_500, "8e"))),
    )


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("{/dev/vdb: {table_type: zfs, layout: true}}", "is not one of mbr, gpt"),
        ("{/dev/vdb: {layout: [60, 60]}}", "more than 100 percent"),
        ("{/dev/vdb: {layout: [100, 1]}}", "more than 100 percent"),
        ("{/dev/vdb: {layout: [0]}}", "a percentage from 1 to 100"),
        ("{/dev/vdb: {layout: [nan]}}", "a percentage from 1 to 100"),
        ("{/dev/vdb: {layout: []}}", "is empty"),
        ("{/dev/vdb: {layout: [10, 10, 10, 10, 10]}}", "has 5 partitions"),
        ("{/dev/vdb: {layout: [[50, 8300]]}}", "is not an MBR partition type"),
        ("{/dev/vdb: {table_type: gpt, layout: [[50, 9999]]}}", "GUID"),
        ("{/dev/vdb: {layout: remove}}", 'needs "overwrite: true"'),
        ("{../etc/passwd: {layout: true}}", "is not a device"),
        ("{/dev/../etc/passwd: {layout: true}}", "is not a device"),
        ("{/etc/passwd: {layout: true}}", "is not a device"),
        ("{/dev/vdb: {layout: true}, vdb: {layout: true}}", "is listed twice"),
        ("[/dev/vdb]", "must be a mapping"),
    ],
)
def test_an_invalid_partition_table_is_rejected(body: str, expected: str) -> None:
    problems = problems_of(f"disk_setup: {body}\n")
    assert expected in problems[0]
    assert rejected(f"disk_setup: {body}\n")


def test_overwrite_with_an_unstable_device_name_causes_a_warning() -> None:
    body = "disk_setup: {/dev/vdb: {layout: true, overwrite: true}}\n"
    assert problems_of(body) == [
        "line 2: warning: disk_setup./dev/vdb.overwrite: /dev/vdb may be another disk at the next"
        " boot; use /dev/disk/by-id/…, which is the same disk at every boot"
    ]


def test_device_names_of_clouds_are_ignored_with_a_warning() -> None:
    body = "disk_setup: {ephemeral0: {layout: true}}\nmounts: [[ephemeral0, /mnt]]\n"
    problems = problems_of(body)
    assert len(problems) == 2
    assert all("a name that only the cloud knows" in problem for problem in problems)
    assert not rejected(body)


def test_a_file_system_with_everything() -> None:
    system = said(
        f"""
device_aliases: {{my-disk: {BY_ID}}}
fs_setup:
- {{label: data, filesystem: ext4, device: my-disk.1, overwrite: true, replace_fs: ntfs,
    extra_opts: [-m, "0"]}}
- {{filesystem: swap, device: /dev/vdb, partition: 2}}
- {{filesystem: vfat, device: vdc, partition: none}}
"""
    )
    assert system.disks.file_systems == (
        FileSystem(f"{BY_ID}.1", "ext4", "data", "any", True, "ntfs", ("-m", "0")),
        FileSystem("/dev/vdb", "swap", "", "2"),
        FileSystem("/dev/vdc", "vfat", "", "none"),
    )


@pytest.mark.parametrize(
    ("item", "expected"),
    [
        ("{filesystem: ext4}", "has no device"),
        ("{device: /dev/vdb}", "has no filesystem"),
        ("{device: /dev/vdb, filesystem: ext5}", "is not one of ext4"),
        (
            "{device: /dev/vdb, filesystem: btrfs}",
            "is not supported on Proa; use ext4",
        ),
        ("{device: /dev/vdb, filesystem: ext4, cmd: mkfs}", "cmd is not supported"),
        ("{device: /dev/vdb, filesystem: ext4, label: 12345678901234567}", "at most 16"),
        ("{device: /dev/vdb, filesystem: vfat, label: 123456789012}", "at most 11"),
        ("{device: /dev/vdb, filesystem: ext4, label: '-L x'}", "is not a label"),
        ("{device: /dev/vdb, filesystem: ext4, partition: last}", "is not a number"),
    ],
)
def test_an_invalid_file_system_is_rejected(item: str, expected: str) -> None:
    assert expected in problems_of(f"fs_setup: [{item}]\n")[0]
    assert rejected(f"fs_setup: [{item}]\n")


def test_mounts_are_filled_with_defaults_and_never_stop_a_boot() -> None:
    system = said(
        """
mounts:
- [sdb1, /data]
- [LABEL=logs, /srv/logs, ext4, "defaults,noatime", 0, 0]
- [/dev/vdc.2, none, swap, sw]
- [tmpfs, /scratch, tmpfs, "size=1G"]
- [/srv/a, /srv/b, none, bind]
- [ephemeral0, null]
- [swap, null]
"""
    )
    assert system.disks.mounts == (
        MountLine("/dev/sdb1", "/data", "auto", "defaults,nofail"),
        MountLine("LABEL=logs", "/srv/logs", "ext4", "defaults,noatime,nofail", "0", "0"),
        MountLine("/dev/vdc.2", "none", "swap", "sw,nofail"),
        MountLine("tmpfs", "/scratch", "tmpfs", "size=1G,nofail"),
        MountLine("/srv/a", "/srv/b", "none", "bind,nofail"),
    )


def test_mount_default_fields_sets_the_defaults() -> None:
    body = 'mount_default_fields: [null, null, ext4, "ro,nofail", "0", "0"]\nmounts: [[sdb, /data]]'
    line = MountLine("/dev/sdb", "/data", "ext4", "ro,nofail", "0", "0")
    assert said(body).disks.mounts == (line,)


def test_a_line_without_a_mount_point_removes_the_lines_of_its_device() -> None:
    assert said("mounts: [[sdb, /data], [sdc, /b], [sdb, null]]").disks.mounts == (
        MountLine("/dev/sdc", "/b", "auto", "defaults,nofail"),
    )


def test_an_empty_list_of_mounts_differs_from_none() -> None:
    assert said("mounts: []\n").disks.mounts == ()
    assert said("hostname: web\n").disks.mounts is None


@pytest.mark.parametrize(
    "line",
    [
        "[sdb, /]",
        "[sdb, /var]",
        "[sdb, /usr/share]",
        "[sdb, ../x]",
        "[sdb, /data, 'ext4 x']",
        "[sdb, /data, ext4, 'rw 0 0']",
        "[sdb, /data, ext4, rw, 10]",
        "[sdb, /data, ext4, rw, 0, 0, 0]",
        "[]",
        "['sd b', /data]",
        "['a\\nb', /data]",
    ],
)
def test_an_invalid_mount_is_ignored(line: str) -> None:
    body = f"mounts: [{line}, [sdd, /good]]\n"
    assert skips(body)
    config, _ = load_config(f"#cloud-config\n{body}".encode())
    assert config.system is not None
    (mount,) = config.system.disks.mounts or ()
    assert mount.where == "/good"


def test_the_last_of_two_mounts_on_the_same_path_applies() -> None:
    body = "mounts: [[sdb, /data], [sdc, /data]]\n"
    assert "/data is listed twice; the last line applies" in problems_of(body)[0]
    config, _ = load_config(f"#cloud-config\n{body}".encode())
    assert config.system is not None
    assert [line.device for line in config.system.disks.mounts or ()] == ["/dev/sdc"]


def test_lists_of_disks_are_bounded() -> None:
    assert rejected("mounts: [" + "[sdb, /a], " * 40_000 + "]\n")
    assert skips("mounts: [" + "[sdb, /a], " * 300 + "]\n")
    item = "{device: sdb, filesystem: ext4}, "
    assert rejected(f"fs_setup: [{item * 300}]\n")
    disks = ", ".join(f"/dev/disk/by-id/{i}: {{layout: true}}" for i in range(300))
    assert rejected(f"disk_setup: {{{disks}}}\n")


def test_a_network_share_causes_a_warning() -> None:
    body = "mounts: [['//files/export', /data, cifs]]\n"
    assert "Proa has no program that mounts cifs" in problems_of(body)[0]
    assert not rejected(body)


def test_swap_sizes_are_those_of_cloud_init() -> None:
    assert said("swap: {size: 512M}").disks.swap == SwapFile("/swap.img", 512 * 2**20)
    swap = said("swap: {filename: /var/swap, size: auto, maxsize: .5G}").disks.swap
    assert swap == SwapFile("/var/swap", None, 2**29)
    assert said("swap: {size: 0}").disks.swap is None
    assert said("swap: {filename: /swap.img}").disks.swap is None
    for size in ("1Z", "-1", "1e9", "9" * 30, "20T"):
        assert "is not a size" in problems_of(f"swap: {{size: {size}}}\n")[0]
    assert skips("swap: {filename: /usr/swap, size: 1G}\n")


# The clock, names, the resolver.


TIMESYNCD = EnableUnit("systemd-timesyncd.service")


def time_servers(servers: str) -> WriteFile:
    content = f"[Time]\nNTP={servers}\n".encode()
    return WriteFile("/etc/systemd/timesyncd.conf.d/50-cloud-config.conf", content)


def name_servers(lines: str) -> WriteFile:
    content = f"[Resolve]\n{lines}".encode()
    return WriteFile("/etc/systemd/resolved.conf.d/50-cloud-config.conf", content)


def test_servers_come_before_pools() -> None:
    body = "ntp: {pools: [pool.example], servers: [10.0.0.1, '2001:db8::1']}"
    file = time_servers("10.0.0.1 2001:db8::1 pool.example")
    assert said(body).settings == (file, TIMESYNCD)
    assert said("ntp: {enabled: false, servers: [10.0.0.1]}").settings == ()
    assert said("ntp:\n").settings == (TIMESYNCD,)
    assert said("ntp: {ntp_client: systemd-timesyncd}").settings == (TIMESYNCD,)


def test_unsupported_ntp_options_are_reported() -> None:
    problems = problems_of("ntp: {ntp_client: chrony, peers: [a], allow: [b], config: {}}\n")
    assert [problem.partition("ntp.")[2].split()[0] for problem in problems] == [
        *("ntp_client", "peers", "allow", "config")
    ]


@pytest.mark.parametrize("server", ["'a b'", "'a\\nNTP=b'", "-x", "'%n '", "''"])
def test_an_invalid_server_is_ignored(server: str) -> None:
    ntp = f"ntp: {{servers: [{server}, good]}}\n"
    resolver = f"manage_resolv_conf: true\nresolv_conf: {{nameservers: [{server}, good]}}\n"
    config, _ = load_config(f"#cloud-config\n{ntp}{resolver}".encode())
    assert skips(ntp)
    assert skips(resolver)
    assert config.system is not None
    changes = (time_servers("good"), TIMESYNCD, name_servers("DNS=good\n"))
    assert config.system.settings == changes


def test_a_time_zone_is_a_path_in_zoneinfo() -> None:
    assert said("timezone: Europe/Berlin").timezone == "Europe/Berlin"
    assert said("timezone: Etc/GMT+3").timezone == "Etc/GMT+3"
    for zone in ("../../etc/passwd", "/etc/passwd", "Europe/../x", "a b"):
        assert skips(f"timezone: {zone}\n")


def test_only_the_available_locale_is_used() -> None:
    file = WriteFile("/etc/locale.conf", b"LANG=C.UTF-8\n")
    assert said("locale: C.UTF-8").settings == (file,)
    assert said("locale: c.utf8").settings == (file,)
    assert said("locale: false").settings == ()
    (problem,) = problems_of("locale: de_DE.UTF-8\n")
    assert 'locale "de_DE.UTF-8" is not available on Proa' in problem
    assert not rejected("locale: de_DE.UTF-8\n")


def test_the_resolver_is_set_only_if_it_is_to_be_managed() -> None:
    body = "resolv_conf: {nameservers: [10.0.0.53], domain: a.example, searchdomains: [b.example]}"
    file = name_servers("DNS=10.0.0.53\nDomains=a.example b.example\n")
    assert said(f"manage_resolv_conf: true\n{body}").settings == (file,)
    assert "is ignored without" in problems_of(f"{body}\n")[0]


# Certificates.


def test_certificates_are_read_from_their_blocks() -> None:
    body = f"ca-certs:\n  remove-defaults: true\n  trusted:\n  - |\n{indent(PEM)}"
    assert said(body).settings == (Trust((PEM,), remove_defaults=True),)
    crlf = PEM.replace("\n", "\r\n")
    assert certificates_in(f"Subject: CN = x\n{crlf}") == ((PEM,), True)
    assert certificates_in(PEM + PEM)[0] == (PEM, PEM)


def indent(text: str) -> str:
    return "".join(f"    {line}\n" for line in text.splitlines())


@pytest.mark.parametrize(
    "text",
    [
        "hello",
        "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----",
        PEM.replace("-----END CERTIFICATE-----", ""),
        PEM.replace("MIIB", "M*IB"),
        PEM + "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
        "-----BEGIN CERTIFICATE-----\n" + PEM,
    ],
)
def test_an_invalid_certificate_is_ignored_and_not_shown(text: str) -> None:
    body = f"ca_certs:\n  trusted:\n  - |\n{indent(text)}"
    assert skips(body)
    assert rejected(f"{body}  remove_defaults: true\n")  # otherwise it would trust no server
    assert all("AAAA" not in p and "hello" not in p for p in problems_of(body))


@given(st.lists(st.sampled_from([*PEM.splitlines(), "", "x", "-----", "-----BEGIN X-----"])))
def test_any_lines_give_valid_certificates(lines: list[str]) -> None:
    good, _ = certificates_in("\n".join(lines))
    for certificate in good:
        assert certificates_in(certificate) == ((certificate,), True)


def test_many_unclosed_certificates_are_parsed_quickly() -> None:
    assert certificates_in("-----BEGIN CERTIFICATE-----\n" * 100_000) == ((), False)


# The end of the boot.


def test_power_state_accepts_the_values_of_cloud_init() -> None:
    assert said("power_state: {mode: reboot}").power == Power("reboot")
    power = said(
        "power_state: {mode: poweroff, delay: 5, timeout: 30, message: 'good\n bye',"
        " condition: [test, -f, /x]}"
    ).power
    script = b"#!/bin/sh\nexec 'test' '-f' '/x'\n"
    assert power == Power("poweroff", "+5", "good bye", script)
    assert said("power_state: {mode: halt, delay: +1, condition: true}").power == Power(
        "halt", "+1"
    )
    assert said("power_state: {mode: halt, condition: test -f /x}").power == Power(
        "halt", condition=b"#!/bin/sh\ntest -f /x\n"
    )
    assert said("power_state: {mode: halt, condition: false}").power is None


@pytest.mark.parametrize(
    "body",
    [
        "{mode: halt, delay: -5}",
        "{mode: halt, delay: '12:00; rm'}",
        "{mode: halt, delay: 999999}",
        "{mode: halt, condition: {a: b}}",
    ],
)
def test_an_invalid_delay_or_condition_of_power_state_is_rejected(body: str) -> None:
    assert rejected(f"power_state: {body}\n")


@pytest.mark.parametrize("body", ["{mode: restart}", "{delay: now}", "{mode: halt, timeout: soon}"])
def test_an_invalid_power_state_is_ignored(body: str) -> None:
    assert skips(f"power_state: {body}\n")


def test_phone_home_sends_all_fields_by_default() -> None:
    home = said("phone_home: {url: 'https://a.example/$INSTANCE_ID/'}").home
    assert home == Home("https://a.example/$INSTANCE_ID/", POSTS, 10)
    home = said("phone_home: {url: 'http://a.example', post: [fqdn], tries: 3}").home
    assert home == Home("http://a.example", ("fqdn",), 3)
    assert '"N/A" is sent' in problems_of("phone_home: {url: 'http://a', post: [pub_key_dsa]}")[0]


@pytest.mark.parametrize(
    "body", ["{url: 'file:///etc/shadow'}", "{url: 'ftp://s3cret@a'}", "{url: 'http://a b'}"]
)
def test_an_invalid_url_is_reported_without_showing_it(body: str) -> None:
    (problem,) = problems_of(f"phone_home: {body}\n")
    assert "is not an http or https address" in problem
    assert "s3cret" not in problem


def test_tries_are_bounded() -> None:
    for tries in ("0", "101", "9" * 5000, "x"):
        assert skips(f"phone_home: {{url: 'http://a', tries: {tries}}}\n")


def test_the_example_in_the_docs_has_no_problems() -> None:
    page = (Path(__file__).parents[5] / "docs/reference/cloud-config-keys.md").read_text()
    document = page.split("```yaml\n")[1].split("```")[0]
    planned = plan(document.encode())
    assert planned.problems == ()
    assert {type(change).__name__ for change in planned.changes} >= {
        "Disk",
        "FileSystem",
        "MountLine",
    }


# Unnecessary and unsupported keys.


def test_disabling_growpart_causes_a_warning() -> None:
    assert said("growpart: {mode: auto, devices: [/]}\nresize_rootfs: true\n") == System()
    for body in ("growpart: {mode: off}", "resize_rootfs: false", "growpart: {devices: [/, /x]}"):
        (problem,) = problems_of(f"{body}\n")
        assert "is ignored" in problem


def test_random_seed_supports_all_encodings_and_no_command() -> None:
    assert said("random_seed: {data: abc}").seed == b"abc"
    assert said("random_seed: {data: YWJj, encoding: b64}").seed == b"abc"
    assert said("random_seed: {file: /dev/urandom}").seed == b""
    assert "is ignored" in problems_of("random_seed: {command: [pollinate]}\n")[0]
    assert skips("random_seed: {data: '*', encoding: b64}\n")


@pytest.mark.parametrize("key", sorted(IgnoredKeys.ignored))
def test_an_unsupported_key_is_reported_with_what_to_do_instead(key: str) -> None:
    (problem,) = problems_of(f"{key}: x\n")
    assert problem.startswith(f"line 2: warning: {key} is ignored")
    assert not rejected(f"{key}: x\n")


# All top-level keys of cloud-init's schema, without those of users, ssh and files.
SCHEMA = """
ansible apk_repos apt apt_pipelining apt_reboot_if_required apt_update apt_upgrade autoinstall
bootcmd byobu_by_default ca-certs ca_certs chef cloud_config_modules cloud_final_modules
cloud_init_modules device_aliases disable_ec2_metadata disable_piwiz disk_setup drivers
enable_rpi_connect fan final_message fs_setup growpart grub-dpkg grub_dpkg hostname keyboard
landscape launch-index locale locale_configfile lxd manage_resolv_conf mcollective migrate
mount_default_fields mounts ntp output package_reboot_if_required
package_update package_upgrade packages phone_home power_state puppet random_seed reporting
resize_rootfs resolv_conf rh_subscription rpi_interfaces rpi_userconf rsyslog runcmd salt_minion
snap spacewalk swap system_info timezone ubuntu_advantage ubuntu_pro updates users vendor_data
version wireguard write_files yum_repo_dir yum_repos zypper
"""


@pytest.mark.parametrize("key", SCHEMA.split())
def test_every_key_of_cloud_init_is_known_by_name(key: str) -> None:
    assert all("is not a known key" not in p for p in problems_of(f"{key}:\n"))


def test_a_misspelt_key_gets_a_suggestion() -> None:
    assert problems_of("runcmds: []\n") == [
        'line 2: warning: runcmds is not a known key; ignored; did you mean "runcmd"?'
    ]


# Secrets and stages.


def test_secrets_are_in_no_repr() -> None:
    config, _ = load_config(
        b"#cloud-config\nruncmd: [echo s3cret]\nbootcmd: [echo s3cret]\n"
        b"phone_home: {url: 'http://u:s3cret@a'}\nrandom_seed: {data: s3cret}\n"
        b"power_state: {mode: halt, condition: echo s3cret}\n"
    )
    assert config != Config()
    assert "s3cret" not in repr(config)
    assert "s3cret" not in repr(plan(b"#cloud-config\nruncmd: [echo s3cret]\n"))


def test_changes_are_in_the_right_order() -> None:
    body = b"""#cloud-config
final_message: up
power_state: {mode: reboot}
phone_home: {url: "http://a.example"}
runcmd: [echo]
users: [{name: alice, homedir: /data/alice}]
hostname: web
mounts: [[LABEL=data, /data]]
fs_setup: [{device: /dev/vdb, filesystem: ext4, label: data}]
disk_setup: {/dev/vdb: {layout: true}}
bootcmd: [echo]
"""
    planned = plan(body)
    assert [(type(change).__name__, change.stage) for change in planned.changes] == [
        ("RunScript", "local"),
        ("Disk", "local"),
        ("FileSystem", "local"),
        ("SetMounts", "local"),
        ("MountLine", "local"),
        ("SetHostname", "local"),
        ("EnsureUser", "local"),
        ("RunScript", "final"),
        ("PhoneHome", "final"),
        ("PrintMessage", "final"),
        ("ChangePower", "final"),
    ]
    assert later.load(later.dump(planned.changes)) == planned.changes
