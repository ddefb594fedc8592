"""A fleet behind a jump host, whose only open port is SSH's. Each test needs the ones before it."""

import json
import subprocess

import pytest

from proa.lab import owner_files
from proa.lab.machines.rented import container_directory
from support import rented

pytestmark = pytest.mark.machine

SETTINGS = """\
Host first second
    HostName %h.inner
    User root
    RemoteCommand tmux attach
    RequestTTY force
    LogLevel QUIET
Match originalhost first,second user root
    ProxyJump root@{jump}
"""


@pytest.fixture(scope="module")
def lab(stage):
    with rented.running(stage.site) as provider:
        provider.type("proa init my-fleet", directory=".")
        owner_files.adapt(provider, check_seconds=20, health_seconds=90)
        provider.give_checks_an_equal_share()
        jump = provider.rent_container("jump")
        usual = (provider.laptop.home / "ssh_config").read_text()
        provider.laptop.write("ssh_config", SETTINGS.format(jump=jump) + usual)
        yield provider


def hide(lab, alias, address):
    """Let only the jump host know a server's name, and connect to its services."""
    with (container_directory(lab.machines, "jump") / "root/etc/hosts").open("a") as hosts:
        print(address, f"{alias}.inner", file=hosts)
    # The higher ports get the answers of the lab's services, which share the laptop's address.
    rule = f"rule add iif lo to {address} ipproto tcp dport 1-32767 prohibit"
    ip = lab.machines.emulator.program("ip", *rule.split())
    subprocess.run([*lab.machines.network.enter(), *ip], check=True)


def test_an_unreachable_server_has_its_own_exit_status(lab):
    lab.type("proa install first", "`ssh first` must work", status=16)


def test_the_first_machine_gets_the_address_that_the_jump_host_uses(lab):
    address = lab.rent_container("web-1")
    hide(lab, "first", address)
    lab.type(f"curl -sS http://{address}:22", status=7)
    lab.type("proa install first --yes web-1 --signing automatic", f"at {address}", "web-1 runs")
    lab.type(f"curl -ksS https://{address}:7762/healthz", status=7)


def test_the_commands_need_no_other_port(lab):
    lab.type("proa status", "1.0.0 on 1")
    assert [row["alias"] for row in json.loads(lab.type("proa machines --json"))] == ["web-1"]
    lab.type("proa channel list", "1.0.0")
    lab.type("proa deploy", "Nothing has changed.")
    lab.type("proa backup proa.backup --no-releases")
    lab.type("proa keys renew --publish", "Changed the server")
    assert lab.type("proa ssh web-1 echo hello") == "hello\n"
    lab.type("proa logout && proa login && proa token list", "autopilot")
    script = """
    proa dashboard > link & for i in $(seq 60); do grep -q http link && break; sleep 1; done
    curl -sSL -b '' -H 'Sec-Fetch-Dest: document' "$(cat link)" | grep -i 'log out'
    kill $!; wait $!
    """
    lab.type(script, "Log out")


def test_a_repeated_installation_logs_in_as_core(lab):
    lab.type("proa install first", "web-1 runs Proa 1.0.0, the update server")


def test_a_server_with_a_real_kernel_joins(lab):
    hide(lab, "second", lab.rent_virtual_machine("web-2"))
    lab.type("proa install second --yes web-2", "Checking your login", "web-2 runs Proa 1.0.0")
    try:
        lab.type("proa status", "1.0.0 on 2")
    finally:  # pytest shows it after a failure
        lab.type("proa ssh web-2 sudo journalctl -b --no-pager", status=None)
