"""Decide what is open. Nothing here touches a machine.

No list can lock the owner out. The ports of sshd are open unless a rule names exactly that port.
Such a rule takes access away only after a login that it admits; until then, the earlier access
remains. The login proves that someone with a key has a listed address, which neither a surviving
connection nor a stranger's connection does.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import ip_network

from proa.machine.system.firewall import Address, Rule
from proa.wire.record import replace

SshAccess = Mapping[int, tuple[Rule, ...]]
"""For each port of sshd, the rules with which the owner is known to get in."""

ETCD = Rule(2379, 2380)
"""Open to everyone, because new machines have unknown addresses. etcd demands a certificate."""


@dataclass(frozen=True)
class Login:
    """Where a successful SSH login came from."""

    address: Address
    interface: str


@dataclass(frozen=True)
class Decision:
    rules: tuple[Rule, ...]
    """What is open now."""
    waiting: tuple[Rule, ...]
    """The restrictions of SSH that wait for a login."""
    ssh_access: SshAccess
    """What the next decision starts from."""


def decide(
    listed_rules: Sequence[Rule],
    *,
    ssh_ports: Collection[int],
    earlier: SshAccess,
    login: Login | None = None,
) -> Decision:
    """Add the rules for SSH to ``listed_rules``. ``login`` is the most recent one."""
    rules = list(listed_rules)
    waiting: list[Rule] = []
    ssh_access = {}
    for port in sorted(ssh_ports):
        explicit = [rule for rule in listed_rules if names(rule, port)]
        if not explicit:
            rules.append(Rule(port, port))
        port_rules = tuple(_for_port(rule, port) for rule in rules if rule.covers(port))
        before = _access_before(earlier, port)
        lost = [old for old in before if not any(_includes(new, old) for new in port_rules)]
        is_proven = login is not None and any(_admits(rule, login) for rule in port_rules)
        if lost and not is_proven and not any(rule.immediately for rule in explicit):
            rules += lost
            waiting += port_rules
            ssh_access[port] = before
        else:
            ssh_access[port] = port_rules
    distinct = dict.fromkeys(replace(rule, immediately=False) for rule in rules)
    return Decision(
        rules=tuple(sorted(distinct, key=lambda rule: (rule.first, rule.last, rule.protocol))),
        waiting=tuple(dict.fromkeys(waiting)),
        ssh_access=ssh_access,
    )


def names(rule: Rule, port: int) -> bool:
    """Return whether a rule is for exactly this port."""
    return rule.protocol == "tcp" and rule.first == rule.last == port


def _for_port(rule: Rule, port: int) -> Rule:
    return Rule(port, port, source=rule.source, interface=rule.interface)


def _access_before(earlier: SshAccess, port: int) -> tuple[Rule, ...]:
    """Return who could use a port. If sshd has moved to it, that is who could use the others."""
    if port in earlier:
        return earlier[port]
    moved = tuple(_for_port(rule, port) for rules in earlier.values() for rule in rules)
    return moved or (Rule(port, port),)


def _includes(wide: Rule, narrow: Rule) -> bool:
    """Return whether a rule admits every client that another one admits."""
    if wide.interface not in ("", narrow.interface):
        return False
    if wide.source is None:
        return True
    if narrow.source is None:
        return False
    ends = (narrow.source.network_address, narrow.source.broadcast_address)
    return all(address in wide.source for address in ends)


def _admits(rule: Rule, login: Login) -> bool:
    visitor = replace(rule, source=ip_network(login.address), interface=login.interface)
    return _includes(rule, visitor)
