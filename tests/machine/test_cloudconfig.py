"""A cloud-config configures a complete machine.

Other, much faster tests cover each key. These tests cover what needs a booted release: the
sandboxes of Proa's units, the order of the stages, and a second boot.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from proa.lab.tours import actions
from proa.testbed import up
from proa.testbed.machines import accelerator, machine, shell
from proa.testbed.machines.emulator import Emulator
from proa.testbed.machines.machine import Machine, Record
from proa.testbed.machines.qemu import Firmware
from proa.testbed.machines.shell import Shell, ShellError
from proa.testbed.site import Site

pytestmark = pytest.mark.machine

NAME = "sail-1"

DOCUMENT = """#cloud-config
hostname: sail-1
fqdn: sail-1.example.net
manage_etc_hosts: true
groups:
- crew: [alice]
users:
- default
- name: alice
  gecos: Alice of the crew
  sudo: "ALL=(ALL) NOPASSWD:ALL"
  groups: [docker]
  shell: /bin/bash
  lock_passwd: false
  plain_text_passwd: a word for the test
  ssh_authorized_keys: [{key}]
ssh_genkeytypes: [rsa]
ssh_pwauth: false
write_files:
- path: /etc/sail/plain
  content: plain
  owner: alice:crew
  permissions: "0640"
- path: /etc/sail/open
  content: "for everybody\\n"
- path: /usr/local/bin/hoist
  content: "#!/bin/sh\\necho hoisted\\n"
  permissions: "0755"
- path: /usr/local/lib/python3.13/dist-packages/owners.pth
  content: import os; os.getuid() or os.system("tr '\\\\0' ' ' < /proc/$PPID/cmdline >> /run/hook")
- path: /var/lib/sail/late
  content: after everything
  defer: true
bootcmd:
- echo early >> /var/lib/early
- [modprobe, dummy]
runcmd:
- hoist >> /var/lib/hoisted
- [sh, -c, 'echo "$INSTANCE_ID $(systemctl is-active multi-user.target)" >> /var/lib/ran']
timezone: Europe/Helsinki
ntp: {{servers: [192.0.2.1]}}
locale: C.UTF-8
swap: {{filename: /swapfile, size: 32M}}
mounts:
- [tmpfs, /srv/scratch, tmpfs, "size=1m", "0", "0"]
ca_certs:
  trusted:
  - |
{certificate}
coreos:
  update: {{reboot_strategy: "off"}}
  units:
  - name: sail.service
    enable: true
    command: start
    content: |
      [Service]
      Type=oneshot
      RemainAfterExit=yes
      ExecStart=/bin/sh -c "getent passwd alice > /run/sail"
final_message: the sails are set after $UPTIME seconds
"""


@dataclass(frozen=True)
class Booted:
    machine: Machine
    remote: Shell
    certificate: str

    def run(self, command: str, *, check: bool = True) -> str:
        return self.remote.run(command, timeout=300, check=check)

    def status(self) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(self.run("cat /run/proa/cloudinit.json"))
        return document

    def wait_for_last_stage(self) -> None:
        """Wait until the last stage has finished."""

        def finished(shell: Shell) -> bool | None:
            status = json.loads(shell.run("cat /run/proa/cloudinit.json"))
            return True if "final" in status["stages"] and not status["waiting_for"] else None

        self.machine.wait_until(self.remote, finished, what="its last stage", timeout=600)


@pytest.fixture(scope="module")
def booted(site: Site, release: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Booted]:
    folder = tmp_path_factory.mktemp("cloudconfig")
    certificate = make_certificate(folder)
    key = shell.make_key(site.ssh_key)
    emulator = Emulator.from_cache(site.cache, print)
    record = Record(
        name=NAME,
        version=json.loads((release / "manifest.json").read_text())["version"],
        firmware=Firmware.UEFI,
        accelerator=accelerator.choose(emulator, release / "vmlinuz", site.cache),
        memory_mib=actions.MEMORY_MIB,
        ssh_port=machine.free_port(),
        application_port=machine.free_port(),
        server_port=1,
    )
    indented = "".join(f"    {line}\n" for line in certificate.splitlines())
    guest = machine.create(
        folder / "machine",
        record,
        emulator,
        disk=release / "disk.raw",
        ssh_keys=[key],
        user_data=DOCUMENT.format(key=key, certificate=indented.rstrip()),
    )
    try:
        with guest.shell(site.ssh_key) as remote:
            guest.start(emulator, die_with_parent=True)
            up.wait_for_boot(guest, remote, print)
            result = Booted(guest, remote, certificate)
            result.wait_for_last_stage()
            yield result
    finally:
        guest.remove()


def make_certificate(folder: Path) -> str:
    """Return a self-signed certificate in PEM format."""
    command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256"]
    command += ["-nodes", "-days", "2", "-subj", "/CN=Sail test", "-keyout", "/dev/null"]
    file = folder / "certificate.pem"
    subprocess.run([*command, "-out", str(file)], check=True, capture_output=True)
    return file.read_text()


def test_all_changes_are_applied_without_errors(booted: Booted) -> None:
    status = booted.status()
    assert status["state"] == "applied", status
    assert [p for p in status["problems"] if p["level"] == "error"] == []
    assert {c["status"] for c in status["changes"]} <= {"done", "unchanged", "skipped"}, status
    assert set(status["stages"]) == {"local", "final"}
    assert booted.run("systemctl --failed --no-legend --plain") == ""


def test_users_groups_passwords_and_sudo_are_configured(booted: Booted) -> None:
    assert "Alice of the crew" in booted.run("getent passwd alice")
    assert booted.run("id -nG alice").split() == ["alice", "docker", "crew"]
    assert "$y$" in booted.run("sudo getent shadow alice")
    assert booted.run("sudo -u alice sudo -n id -un") == "root"
    assert booted.run("stat -c '%U:%G %a' /etc/sail/plain") == "alice:crew 640"
    assert "127.0.1.1 sail-1.example.net sail-1" in booted.run("cat /etc/hosts")
    assert booted.run("cat /run/sail").startswith("alice:")


def test_ssh_has_the_configured_host_keys_and_settings(booted: Booted) -> None:
    assert "ssh-rsa" in booted.run("cat /etc/ssh/ssh_host_rsa_key.pub")
    assert "passwordauthentication no" in booted.run("sudo sshd -T")


def test_time_certificates_swap_and_mounts_are_configured(booted: Booted) -> None:
    assert booted.run("readlink -f /etc/localtime") == "/usr/share/zoneinfo/Europe/Helsinki"
    assert "192.0.2.1" in booted.run("systemd-analyze cat-config systemd/timesyncd.conf")
    bundle = booted.run("cat /etc/ssl/certs/ca-certificates.crt")
    assert booted.certificate.splitlines()[1] in bundle
    assert "/swapfile" in booted.run("cat /proc/swaps")
    assert "size=1024k" in booted.run("findmnt -no OPTIONS /srv/scratch")


def test_commands_run_as_root_early_and_late(booted: Booted) -> None:
    assert booted.run("cat /var/lib/early") == "early"
    assert "dummy" in booted.run("cat /proc/modules")
    assert booted.run("cat /var/lib/ran") == f"{NAME} active"
    assert booted.run("cat /var/lib/sail/late") == "after everything"
    assert "the sails are set after" in booted.run("sudo journalctl -b -o cat -u proa-cloudinit*")


def test_users_can_install_programs_in_usr_local(booted: Booted) -> None:
    assert booted.run("cat /var/lib/hoisted") == "hoisted"
    assert booted.run("hoist && sudo hoist").split() == ["hoisted", "hoisted"]
    assert booted.run("readlink -f /usr/local/bin/hoist") == "/var/usrlocal/bin/hoist"


def test_system_programs_load_no_python_code_from_usr_local(booted: Booted) -> None:
    booted.run("sudo proactl health && sudo proactl status && sudo python3 -c pass")
    assert booted.run("cat /run/hook").split() == ["python3", "-c", "pass"]


def test_passwords_are_not_logged_or_shown(booted: Booted) -> None:
    assert booted.run("sudo journalctl -b | grep -c 'a word for the test'", check=False) == "0"
    assert "a word" not in json.dumps(booted.status())


def test_proactl_shows_what_was_applied_at_boot(booted: Booted) -> None:
    status = booted.run("proactl config status")
    assert "config drive" in status
    assert "applied" in status


TRIAL_DOCUMENT = """#cloud-config
write_files:
- path: /etc/sail/plain
  content: tried
  permissions: "0640"
- path: /etc/sail/open
  content: "tried, for everybody\\n"
- path: /etc/sail/tried
  content: new
"""


def test_a_configuration_on_trial_is_reverted_automatically(booted: Booted) -> None:
    booted.run(f"cat > /tmp/tried.yaml <<'END'\n{TRIAL_DOCUMENT}END")
    assert booted.run("proactl config validate /tmp/tried.yaml")
    difference = booted.run("sudo proactl config diff /tmp/tried.yaml")
    assert "+tried, for everybody" in difference
    assert "-for everybody" in difference
    assert "-plain" not in difference, "this file is private"
    booted.run("sudo proactl config apply --try 1 /tmp/tried.yaml")
    assert booted.run("sudo cat /etc/sail/plain /etc/sail/tried") == "triednew"

    def reverted(shell: Shell) -> bool | None:
        # Wait for the end of the trial too: later edits must not be reverted.
        output = shell.run(
            "test -e /etc/sail/tried || test -e /var/lib/proa/config-try || echo gone"
        )
        return True if output == "gone" else None

    booted.machine.wait_until(booted.remote, reverted, what="its old configuration", timeout=300)
    assert booted.run("sudo cat /etc/sail/plain") == "plain"
    assert booted.run("stat -c '%U:%G %a' /etc/sail/plain") == "alice:crew 640"


def test_a_second_boot_repeats_only_changes_for_every_boot(booted: Booted) -> None:
    old = machine.boot_id(booted.remote)
    booted.run("echo mine | sudo tee /etc/sail/plain")
    script = "#!/bin/sh\necho once >> /var/lib/rebooted\nreboot\nsleep 600\n"
    booted.run(f"cat > reboot.sh <<'END'\n{script}END")
    with contextlib.suppress(ShellError):  # the connection closes
        booted.run("sudo proactl config apply reboot.sh")

    def rebooted(shell: Shell) -> bool | None:
        return True if machine.boot_id(shell) != old else None

    booted.machine.wait_until(booted.remote, rebooted, what="another boot", timeout=900)
    booted.wait_for_last_stage()
    changes = {c["what"]: c["status"] for c in booted.status()["changes"]}
    done = {name for name, status in changes.items() if status == "done"}
    repeated = {"script bootcmd", "start sail.service", "final message"}
    assert done <= repeated, done
    assert changes["file /etc/sail/plain"] == "kept"
    assert booted.run("sudo cat /etc/sail/plain") == "mine"
    assert booted.run("cat /var/lib/early") == "early\nearly"
    booted.run("sudo proactl config apply reboot.sh")
    assert booted.run("cat /var/lib/rebooted") == "once"
    assert booted.run("cat /var/lib/ran") == f"{NAME} active"
    assert booted.run("systemctl --failed --no-legend --plain") == ""
