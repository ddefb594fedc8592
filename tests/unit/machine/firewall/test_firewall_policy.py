"""No list of open ports locks the owner out."""

from ipaddress import ip_address

import pytest

from proa.machine.firewall.policy import Login, decide
from proa.machine.system.firewall import parse

OFFICE = "22 from 192.0.2.0/24"
HOME = "22 from 198.51.100.7"


def decided(*entries, after=None, login="", interface="eth0", ports=(22,)):
    return decide(
        [parse(entry) for entry in entries],
        ssh_ports=ports,
        earlier=after.ssh_access if after else {},
        login=Login(ip_address(login), interface) if login else None,
    )


def opened(decision):
    return {str(rule) for rule in decision.rules}


@pytest.mark.parametrize("ports", [(22,), (2222,), (22, 2222)])
def test_the_ports_of_sshd_are_open_without_being_listed(ports):
    assert opened(decided("80", ports=ports)) == {"80", *map(str, ports)}


@pytest.mark.parametrize("entry", ["all from 10.0.0.0/8", "1-1024 from 10.0.0.0/8", "22/udp"])
def test_only_a_rule_for_exactly_its_port_restricts_ssh(entry):
    assert opened(decided(entry, login="10.0.0.1")) == {entry, "22"}


@pytest.mark.parametrize("login", ["", "203.0.113.9", "2001:db8::1"])
def test_a_restriction_waits_until_a_login_matches(login):
    waiting = decided(OFFICE, login=login)
    assert opened(waiting) == {"22", OFFICE}
    assert waiting.waiting == (parse(OFFICE),)
    assert decided(OFFICE, after=waiting, login=login) == waiting

    proven = decided(OFFICE, after=waiting, login="192.0.2.5")
    assert opened(proven) == {OFFICE}
    assert not proven.waiting


def test_a_proven_restriction_needs_no_login_after_a_reboot():
    proven = decided(OFFICE, login="192.0.2.5")
    assert opened(decided(OFFICE, "80", after=proven)) == {OFFICE, "80"}


def test_a_changed_restriction_keeps_the_earlier_addresses_and_no_others():
    proven = decided(OFFICE, login="192.0.2.5")
    changed = decided(HOME, after=proven, login="192.0.2.5")
    assert opened(changed) == {OFFICE, HOME}
    assert opened(decided(HOME, after=changed, login="198.51.100.7")) == {HOME}


@pytest.mark.parametrize("entries", [(OFFICE, HOME), ("22 from 192.0.0.0/16",), ("22",)])
def test_wider_access_does_not_wait(entries):
    wider = decided(*entries, after=decided(OFFICE, login="192.0.2.5"))
    assert opened(wider) == set(entries)
    assert not wider.waiting


def test_a_restriction_moves_with_sshd_without_opening_it():
    proven = decided(OFFICE, login="192.0.2.5")
    moved = decided("2222 from 192.0.2.0/24", after=proven, ports=[2222])
    assert opened(moved) == {"2222 from 192.0.2.0/24"}


def test_all_ipv4_addresses_still_exclude_an_owner_with_ipv6():
    assert "22" in opened(decided("22 from 0.0.0.0/0", login="2001:db8::1"))


def test_a_restriction_to_an_interface_needs_a_login_through_it():
    assert decided("22 on wg0", login="10.8.0.2").waiting
    assert opened(decided("22 on wg0", login="10.8.0.2", interface="wg0")) == {"22 on wg0"}


def test_the_owner_can_skip_the_wait():
    assert opened(decided(f"{OFFICE} immediately")) == {OFFICE}
