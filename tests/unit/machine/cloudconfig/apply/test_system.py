"""Scripts run as often as configured, even after power cuts. The clock, the name servers and the
trusted certificates are configured."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import parse_qs

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from proa.machine.cloudconfig import boot as cloudinit
from proa.machine.cloudconfig import history
from proa.machine.cloudconfig.apply import Outcome, certificates
from proa.machine.cloudconfig.apply.ending import fill
from proa.machine.cloudconfig.apply.run import apply
from proa.machine.cloudconfig.changes import ChangePower, Frequency, Power, RunScript
from proa.machine.cloudconfig.document.metadata import Metadata
from proa.machine.cloudconfig.machine import exit_status, run_program
from proa.machine.system import CommandFailed
from proa.wire.record import replace
from support import effort
from support.cloudconfig import plan, statuses
from support.cloudconfig_disks import FakeMachine, notes


@pytest.fixture
def fake(tmp_path: Path) -> FakeMachine:
    return FakeMachine(tmp_path)


# Commands.


def test_bootcmd_runs_at_every_boot_and_is_removed_afterwards(fake: FakeMachine) -> None:
    for _ in range(2):
        outcome = fake.boot("bootcmd: [echo hi]\n", Metadata(instance_id="i-1"))
        assert statuses(outcome) == {"script bootcmd": "done"}
        assert fake.scripts == {"bootcmd": "#!/bin/sh\necho hi\n"}
    assert fake.text("run/proa/scripts.env") == "INSTANCE_ID=i-1\n"
    assert list((fake.root / "run/proa/scripts").iterdir()) == []


def test_runcmd_runs_once_for_an_instance(fake: FakeMachine) -> None:
    assert statuses(fake.boot("runcmd: [echo hi]\n")) == {"script runcmd": "done"}
    assert statuses(fake.boot("runcmd: [echo hi]\n")) == {"script runcmd": "unchanged"}
    assert fake.scripts == {}


def test_a_changed_runcmd_does_not_run_again(fake: FakeMachine) -> None:
    fake.boot("runcmd: [echo hi]\n")
    outcome = fake.boot("runcmd: [echo ho]\n")
    assert statuses(outcome) == {"script runcmd": "kept"}
    assert "done already" in notes(outcome)["script runcmd"]
    assert fake.scripts == {}


def test_a_failed_runcmd_is_reported_and_does_not_run_again(fake: FakeMachine) -> None:
    fake.exits["runcmd"] = 3
    outcome = fake.boot("runcmd: [exit 3]\nfinal_message: up\n")
    assert statuses(outcome) == {"script runcmd": "failed", "final message": "done"}
    assert notes(outcome)["script runcmd"].startswith("exit status 3; see journalctl")
    assert statuses(fake.boot("runcmd: [exit 3]\n")) == {"script runcmd": "unchanged"}


def test_a_completed_script_is_recorded_immediately(fake: FakeMachine) -> None:
    fake.boot("runcmd: [echo]\nfinal_message: up\npower_state: {mode: reboot}\n")
    assert set(fake.saved[1]) == {"script:runcmd"}


def test_a_script_that_did_not_start_is_retried(fake: FakeMachine) -> None:
    def broken(unit: str, timeout: float | None) -> int:
        raise CommandFailed("could not be started")

    machine = replace(fake.machine(), start=broken)
    change = RunScript("runcmd", b"#!/bin/sh\n", "instance")
    outcome = apply((change,), machine, {})
    assert outcome.results[0].status == "failed"
    assert outcome.remembered == {}


def test_the_exit_status_of_a_killed_program_is_the_same_as_in_a_shell() -> None:
    assert exit_status("ExecMainCode=1\nExecMainStatus=3\n") == 3
    assert exit_status("ExecMainStatus=15\nExecMainCode=2\n") == 143
    assert exit_status("ExecMainCode=0\nExecMainStatus=0\n") == 0
    assert exit_status("") == 0


def test_an_early_script_has_a_time_limit(fake: FakeMachine) -> None:
    fake.boot("bootcmd: [sleep 1000]\nruncmd: [sleep 1000]\n")
    assert fake.timeouts["bootcmd"] is not None
    assert fake.timeouts["runcmd"] is None


def test_an_invalid_instance_id_is_not_in_the_environment(fake: FakeMachine) -> None:
    fake.boot("bootcmd: [echo]\n", Metadata(instance_id="a\nPATH=/x"))
    assert fake.text("run/proa/scripts.env") == ""


@pytest.mark.parametrize(("frequency", "runs"), [("boot", 4), ("instance", 2), ("once", 1)])
def test_frequencies_are_those_of_cloud_init(
    fake: FakeMachine, frequency: Frequency, runs: int
) -> None:
    """Boot an instance twice, then a copy of its disk twice."""
    (fake.root / "var/lib/proa").mkdir(parents=True)
    ran = 0
    for instance in ("i-1", "i-1", "i-2", "i-2"):
        state = history.remembered(fake.machine(), instance)
        change = RunScript("part-001", b"#!/bin/sh\n", frequency, "final", instance)
        outcome = apply((change,), fake.machine(), state.fingerprints)
        history.remember(fake.machine(), state, outcome)
        ran += outcome.results[0].status == "done"
    assert ran == runs


def test_a_script_with_an_invalid_name_does_not_run(fake: FakeMachine) -> None:
    for name in ("../x", "a b", "", "-x", "a" * 200):
        outcome = apply((RunScript(name, b"", "boot"),), fake.machine(), {})
        assert outcome.results[0].status == "failed"
    assert fake.scripts == {}


def test_a_script_is_not_written_through_a_link(fake: FakeMachine) -> None:
    (fake.root / "run/proa").mkdir(parents=True)
    (fake.root / "run/proa/scripts").symlink_to(fake.root / "etc")
    assert statuses(fake.boot("bootcmd: [echo]\n")) == {"script bootcmd": "failed"}


PER = Path(__file__).parents[5] / "os/rootfs/usr/bin/cloud-init-per"


@pytest.mark.parametrize(("frequency", "runs"), [("once", 1), ("instance", 2), ("always", 4)])
def test_cloud_init_per_works(tmp_path: Path, frequency: str, runs: int) -> None:
    log = tmp_path / "log"
    command = ["sh", str(PER), frequency, "my-name/x", "sh", "-c", f"echo ran >>{log}; exit 3"]
    for instance in ("i-1", "i-1", "i-2", "i-2"):
        environment = {"PROA_STATE": str(tmp_path), "INSTANCE_ID": instance, "PATH": os.defpath}
        result = subprocess.run(command, env=environment)
        assert result.returncode in (0, 3)
    assert log.read_text().count("ran") == runs


def test_cloud_init_per_prints_its_usage() -> None:
    for command in (["weekly", "a", "true"], ["once", "a"]):
        result = subprocess.run(["sh", str(PER), *command], capture_output=True, text=True)
        assert result.returncode == 1
        assert result.stderr.startswith("usage: cloud-init-per")


# The state after a boot.


class Disk:
    """A NoCloud disk that the fake machine can mount."""

    def __init__(self, fake: FakeMachine, body: str, instance: str = "i-1") -> None:
        self.fake = fake
        (fake.root / "dev/disk/by-label").mkdir(exist_ok=True)
        (fake.root / "dev/disk/by-label/cidata").touch()
        self.files = {
            "meta-data": f"instance-id: {instance}\n",
            "user-data": f"#cloud-config\n{body}",
        }
        fake.react = self.mount

    def mount(self, command: Sequence[str], stdin: bytes) -> None:
        if command[0] == "mount":
            for name, text in self.files.items():
                (Path(command[-1]) / name).write_text(text)
        if command[0] == "umount":
            for name in self.files:
                (Path(command[-1]) / name).unlink()


def test_a_failed_power_state_is_retried_at_the_next_boot(fake: FakeMachine) -> None:
    disk = Disk(fake, "power_state: {mode: reboot}\n")

    def broken(command: Sequence[str], stdin: bytes) -> None:
        disk.mount(command, stdin)
        if command[0] == "shutdown":
            raise CommandFailed("shutdown: no bus (1)")

    def boot() -> int:
        cloudinit.boot(fake.machine())
        return cloudinit.boot(fake.machine(), at="final")

    fake.react = broken
    assert boot() == cloudinit.FAILED
    fake.react = disk.mount
    assert boot() == cloudinit.OK
    assert fake.commands.count("shutdown --reboot -- now") == 2
    boot()
    assert fake.commands.count("shutdown --reboot -- now") == 2


# Power.


def test_a_reboot_is_remembered_before_it_happens(
    fake: FakeMachine,
) -> None:
    def check(command: Sequence[str], stdin: bytes) -> None:
        if command[0] == "shutdown":
            assert "power_state" in fake.saved[-1]

    fake.react = check
    fake.boot("power_state: {mode: reboot, message: good bye, delay: 2}\n")
    assert fake.commands == ["shutdown --reboot -- +2 good bye"]
    fake.boot("power_state: {mode: reboot, message: good bye, delay: 2}\n")
    assert fake.commands == []


@pytest.mark.parametrize(("code", "status"), [(0, "done"), (1, "skipped"), (2, "kept")])
def test_a_condition_decides_by_its_exit_status(fake: FakeMachine, code: int, status: str) -> None:
    fake.exits["power-condition"] = code
    outcome = fake.boot("power_state: {mode: poweroff, condition: test -e /x}\n")
    assert list(statuses(outcome).values()) == [status]
    assert ("shutdown --poweroff -- now" in fake.commands) == (code == 0)


def test_power_state_stays_if_the_condition_is_not_met(fake: FakeMachine) -> None:
    change = ChangePower(Power("halt", condition=b"#!/bin/sh\nfalse\n"))
    fake.exits["power-condition"] = 1
    outcome = apply((change,), fake.machine(), {})
    assert "shutdown" not in " ".join(fake.commands)
    assert apply((change,), fake.machine(), outcome.remembered).results[0].status == "unchanged"


# phone_home and final_message.


def test_phone_home_sends_the_fields_of_the_machine(fake: FakeMachine) -> None:
    (fake.root / "etc/hostname").write_text("web-1.example\n")
    (fake.root / "etc/ssh").mkdir()
    (fake.root / "etc/ssh/ssh_host_rsa_key.pub").write_text("ssh-rsa AAAA root@web\n")
    body = "phone_home: {url: 'http://a.example/$INSTANCE_ID/${INSTANCE_ID}?x=$Y', post: all}\n"
    outcome = fake.boot(body, Metadata(instance_id="i 1/x"))
    assert statuses(outcome) == {"phone home": "done"}
    ((url, form),) = fake.posts
    assert url == "http://a.example/i%201%2Fx/i%201%2Fx?x=$Y"
    assert parse_qs(form.decode()) == {
        "pub_key_rsa": ["ssh-rsa AAAA root@web"],
        "pub_key_ecdsa": ["N/A"],
        "pub_key_ed25519": ["N/A"],
        "instance_id": ["i 1/x"],
        "hostname": ["web-1"],
        "fqdn": ["web-1.example"],
    }
    assert list(statuses(fake.boot(body, Metadata(instance_id="i 1/x"))).values()) == ["unchanged"]


def test_phone_home_is_retried_and_shows_no_secret(
    fake: FakeMachine,
) -> None:
    fake.post_error = CommandFailed("the answer was 500")
    outcome = fake.boot("phone_home: {url: 'http://u:s3cret@a.example', tries: 3}\n")
    assert notes(outcome) == {"phone home": "the answer was 500, after 3 tries"}
    assert len(fake.posts) == 3
    assert fake.slept == [3.0, 3.0]
    assert "s3cret" not in repr(outcome)
    fake.post_error = None
    outcome = fake.boot("phone_home: {url: 'http://u:s3cret@a.example', tries: 3}\n")
    assert statuses(outcome) == {"phone home": "done"}


def test_the_final_message_is_printed_at_every_boot(fake: FakeMachine) -> None:
    (fake.root / "proc/uptime").write_text("12.34 20.00\n")
    (fake.root / "usr/lib").mkdir(parents=True)
    (fake.root / "usr/lib/os-release").write_text('NAME="Proa"\nIMAGE_VERSION="1.2.3"\n')
    (fake.root / "run/proa").mkdir(parents=True)
    (fake.root / "run/proa/cloudinit.json").write_text('{"source": "NoCloud disk /dev/sr0"}')
    body = "final_message: |\n  $version ${UPTIME} of $other\n  $datasource $TIMESTAMP\n"
    for _ in range(2):
        fake.boot(body)
        assert fake.printed[0] == "1.2.3 12.34 of $other"
        assert re.fullmatch(
            r"NoCloud disk /dev/sr0 \w{3}, \d\d \w{3} \d{4} [\d:]{8} [+-]\d{4}", fake.printed[1]
        )


def test_only_variables_of_jinja_are_supported_in_the_final_message() -> None:
    assert fill("{{ a }} {{a}} {{ b }} {% if %}", {"a": "1"}) == "1 1 {{ b }} {% if %}"


def test_a_final_message_cannot_drive_the_terminal(fake: FakeMachine) -> None:
    fake.boot('final_message: "a\\tb"\n')
    assert fake.printed == ["a\ufffdb"]


# The clock, names, the resolver, the seed.


def test_time_servers_are_a_drop_in_and_timesyncd_restarts(fake: FakeMachine) -> None:
    body = "ntp: {servers: [10.0.0.1], pools: [pool.example]}\n"
    fake.boot(body)
    path = "etc/systemd/timesyncd.conf.d/50-cloud-config.conf"
    assert fake.text(path) == "[Time]\nNTP=10.0.0.1 pool.example\n"
    assert fake.commands == [
        "systemctl enable --no-reload -- systemd-timesyncd.service",
        "systemctl daemon-reload",
        "systemctl --no-block try-restart systemd-timesyncd.service",
    ]
    fake.boot(body)
    assert fake.commands == []


def test_the_time_zone_is_a_link_that_the_owner_may_change(fake: FakeMachine) -> None:
    zones = fake.root / "usr/share/zoneinfo/Europe"
    zones.mkdir(parents=True)
    (zones / "Berlin").write_bytes(b"TZif")
    link = fake.root / "etc/localtime"
    link.symlink_to("/usr/share/zoneinfo/Etc/UTC")
    assert list(statuses(fake.boot("timezone: Europe/Berlin\n")).values()) == ["done"]
    assert str(link.readlink()) == "../usr/share/zoneinfo/Europe/Berlin"
    assert list(statuses(fake.boot("timezone: Europe/Berlin\n")).values()) == ["unchanged"]
    link.unlink()
    link.symlink_to("/usr/share/zoneinfo/Etc/UTC")
    assert list(statuses(fake.boot("timezone: Europe/Berlin\n")).values()) == ["kept"]
    assert notes(fake.boot("timezone: Mars/Base\n")) == {
        "time zone Mars/Base": "there is no time zone Mars/Base"
    }


def test_locale_and_resolver_become_files(fake: FakeMachine) -> None:
    fake.boot(
        "locale: C.UTF-8\nmanage_resolv_conf: true\n"
        "resolv_conf: {nameservers: [10.0.0.53, 10.0.0.54], searchdomains: [a.example]}\n"
    )
    assert fake.text("etc/locale.conf") == "LANG=C.UTF-8\n"
    assert fake.text("etc/systemd/resolved.conf.d/50-cloud-config.conf") == (
        "[Resolve]\nDNS=10.0.0.53 10.0.0.54\nDomains=a.example\n"
    )
    assert fake.commands == ["systemctl --no-block try-restart systemd-resolved.service"]


def test_a_random_seed_is_added_once(fake: FakeMachine) -> None:
    (fake.root / "dev/urandom").touch()
    fake.boot("random_seed: {data: abc}\n")
    fake.boot("random_seed: {data: abc}\n")
    assert fake.text("dev/urandom") == "abc"


# Certificates, with the real openssl.


@pytest.fixture(scope="module")
def pems(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Create certificates. b and b2 have the same name."""
    folder = tmp_path_factory.mktemp("pems")
    certificates = {}
    for name, subject in (("a", "/CN=a"), ("b", "/CN=b"), ("b2", "/CN=b"), ("rel", "/CN=rel")):
        key, out = str(folder / f"{name}.key"), folder / f"{name}.pem"
        new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
        run_program([*new, "-nodes", "-keyout", key, "-out", str(out), "-subj", subject])
        certificates[name] = out.read_text()
    return certificates


class CertificateStore:
    """A machine with the certificates of a release in /usr/share/proa/etc and /etc."""

    def __init__(self, fake: FakeMachine, release: str) -> None:
        self.fake = fake
        self.defaults = fake.root / "usr/share/proa/etc/ssl/certs"
        self.certs = fake.root / "etc/ssl/certs"
        for folder in (self.defaults, self.certs):
            folder.mkdir(parents=True)
            (folder / "rel.pem").symlink_to("/usr/share/ca-certificates/rel.crt")
            (folder / "11112222.0").symlink_to("rel.pem")
            (folder / "ca-certificates.crt").write_text(release)

    def boot(self, trusted: Sequence[str] = (), **options: bool) -> Outcome:
        machine = replace(self.fake.machine(), ask=openssl)
        lines = [f"remove_defaults: {str(v).lower()}" for v in options.values()]
        lines.append("trusted:")
        for pem in trusted:
            lines += ["- |", *(f"  {line}" for line in pem.splitlines())]
        body = "#cloud-config\nca_certs:\n" + "".join(f"  {line}\n" for line in lines)
        planned = plan(body.encode())
        assert not planned.refused, planned.problems
        outcome = apply(planned.changes, machine, self.fake.remembered)
        self.fake.remembered = outcome.remembered
        return outcome

    @property
    def bundle(self) -> str:
        return (self.certs / "ca-certificates.crt").read_text()

    @property
    def links(self) -> dict[str, str]:
        return {p.name: str(p.readlink()) for p in self.certs.iterdir() if p.is_symlink()}


def openssl(command: Sequence[str], stdin: bytes) -> tuple[int, str]:
    result = subprocess.run(command, input=stdin, capture_output=True)
    return result.returncode, result.stdout.decode()


@pytest.fixture
def store(fake: FakeMachine, pems: dict[str, str]) -> CertificateStore:
    return CertificateStore(fake, pems["rel"])


def verified(store: CertificateStore, pem: str) -> bool:
    """Return True if OpenSSL finds the certificate by its hash in /etc/ssl/certs."""
    command = ("openssl", "verify", "-no-CAfile", "-no-CAstore", "-CApath", str(store.certs))
    return subprocess.run(command, input=pem.encode(), capture_output=True).returncode == 0


def test_the_certificates_of_the_owner_and_the_release_are_trusted(
    store: CertificateStore, pems: dict[str, str]
) -> None:
    assert not verified(store, pems["a"])
    store.boot([pems["a"], pems["b"], pems["b2"]])
    assert store.bundle == pems["rel"] + pems["a"] + pems["b"] + pems["b2"]
    assert all(verified(store, pems[name]) for name in ("a", "b", "b2"))
    assert store.links["11112222.0"] == "rel.pem"
    assert list(statuses(store.boot([pems["a"], pems["b"], pems["b2"]])).values()) == ["unchanged"]


def test_a_new_release_updates_its_certificates_only(
    store: CertificateStore, pems: dict[str, str]
) -> None:
    store.boot([pems["a"]])
    (store.defaults / "ca-certificates.crt").write_text("new\n")
    machine = replace(store.fake.machine(), ask=openssl)
    assert certificates.refresh(machine)
    assert store.bundle == "new\n" + pems["a"]
    assert not certificates.refresh(machine)


def test_every_boot_updates_the_certificates_of_the_release(
    store: CertificateStore, pems: dict[str, str]
) -> None:
    store.boot([pems["a"]])
    (store.defaults / "ca-certificates.crt").write_text("new\n")
    assert cloudinit.boot(store.fake.machine()) == cloudinit.OK
    assert store.bundle == "new\n" + pems["a"]


def test_the_certificates_of_the_release_can_be_removed_and_restored(
    store: CertificateStore, pems: dict[str, str]
) -> None:
    store.boot([pems["a"]], remove_defaults=True)
    assert store.bundle == pems["a"]
    assert "rel.pem" not in store.links
    assert "11112222.0" not in store.links
    assert verified(store, pems["a"])
    store.boot([pems["b"]])
    assert store.bundle == pems["rel"] + pems["b"]
    assert store.links["11112222.0"] == "rel.pem"
    assert not verified(store, pems["a"])
    assert verified(store, pems["b"])


def test_interrupted_changes_to_certificates_are_completed_at_the_next_boot(
    store: CertificateStore, pems: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    class PowerCut(BaseException):
        pass

    def cut(*_: object) -> None:
        raise PowerCut

    with monkeypatch.context() as patch:
        patch.setattr(certificates, "_write_certificates", cut)
        with pytest.raises(PowerCut):
            store.boot([pems["a"]])
    store.boot([pems["a"]])
    assert store.bundle == pems["rel"] + pems["a"]
    assert verified(store, pems["a"])


def test_an_unreadable_certificate_is_reported_and_the_others_are_trusted(
    store: CertificateStore, pems: dict[str, str]
) -> None:
    lines = pems["a"].splitlines()
    damaged = "\n".join([*lines[:2], "A" * 64, *lines[3:]])
    outcome = store.boot([pems["b"], damaged])
    assert list(notes(outcome).values()) == ["openssl cannot read certificate 2"]
    assert store.bundle == pems["rel"] + pems["b"]
    assert store.boot([pems["b"], damaged]).failed


def test_a_certificate_file_of_the_owner_is_kept(
    store: CertificateStore, pems: dict[str, str]
) -> None:
    (store.certs / "mine.pem").write_text("mine")
    store.boot([pems["a"]], remove_defaults=True)
    store.boot([])
    assert (store.certs / "mine.pem").read_text() == "mine"
    assert store.bundle == pems["rel"]


# Any input.

_KEYS = st.sampled_from(
    [
        *("bootcmd", "runcmd", "random_seed", "timezone", "locale", "ntp", "ca_certs", "swap"),
        *("resolv_conf", "manage_resolv_conf", "device_aliases", "disk_setup", "fs_setup"),
        *("mounts", "mount_default_fields", "power_state", "phone_home", "final_message"),
    ]
)
_WORDS = st.sampled_from(
    [
        *("servers", "pools", "enabled", "trusted", "remove_defaults", "filename", "size", "auto"),
        *("maxsize", "device", "filesystem", "partition", "label", "layout", "table_type", "gpt"),
        *("overwrite", "mode", "reboot", "condition", "delay", "url", "post", "tries", "data"),
        *(
            "/dev/vdb",
            "vdb",
            "vdb.1",
            "vda",
            "sdx",
            "ext4",
            "swap",
            "none",
            "/data",
            "/",
            "LABEL=a",
        ),
        *("http://a.example/$INSTANCE_ID", "Europe/Berlin", "C.UTF-8", "10.0.0.1", "+5", "now"),
        *("true", "false", "1", "50", "1M", "tmpfs", "defaults", "echo", "$version", "\u0663", ""),
    ]
)
_VALUES = st.recursive(
    st.one_of(_WORDS, st.none(), st.integers(0, 300), st.text(max_size=6)),
    lambda inner: st.one_of(
        st.lists(inner, max_size=4), st.dictionaries(_WORDS, inner, max_size=4)
    ),
    max_leaves=12,
)


def applied(outcome: Outcome) -> list[str]:
    """Return the applied changes, without reloads of services."""
    return [result.what for result in outcome.results if not result.what.startswith("reload ")]


@settings(max_examples=effort.cases(60))
@given(st.dictionaries(_KEYS, _VALUES, min_size=1, max_size=4))
def test_any_document_is_rejected_or_applied(tree: dict[str, object]) -> None:
    planned = plan(b"#cloud-config\n" + json.dumps(tree).encode(), Metadata(instance_id="i"))
    with tempfile.TemporaryDirectory() as folder:
        fake = FakeMachine(Path(folder))
        fake.disk("vdb", partitions=1, size=4096)
        outcome = apply(planned.changes, fake.machine(), {})
        assert len(applied(outcome)) == len(planned.changes)
        for result in outcome.results:
            assert result.what.isprintable()
            assert result.note.isprintable()
        assert not any("vda" in c for c in fake.commands if c.startswith(("mk", "sfdisk", "wipe")))
        again = apply(planned.changes, fake.machine(), outcome.remembered)
        assert len(applied(again)) == len(planned.changes)
