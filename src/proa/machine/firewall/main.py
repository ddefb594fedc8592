"""Load, change or remove the firewall: the program ``/usr/lib/proa/update-firewall``.

It can run at any time, and as often as needed. After an error, the earlier rules stay in effect.
"""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path

from proa.machine.firewall import host, policy, ruleset
from proa.machine.system import FIREWALL_STATE, file_locks
from proa.machine.system.errors import MachineError
from proa.machine.system.firewall import State, parse, read_state
from proa.machine.system.machine import System, system_from_environment

SAVED_RULES = "/var/lib/proa/firewall/rules.nft"
_SSH_ACCESS = "/var/lib/proa/firewall/ssh.json"
_NEW_RULES = "/run/proa/firewall.nft"
_LOCK = "/run/proa/firewall.lock"
_WATCH_FILES = "proa-firewall.path"
_WATCH_LOGINS = "proa-firewall-login.path"

_LOADER = "proa-firewall-saved.service"
_LOADER_FILE = f"/etc/systemd/system/{_LOADER}"
_LOADER_LINK = f"/etc/systemd/system/sysinit.target.wants/{_LOADER}"
_LOADER_TEXT = f"""\
# Written for proa.firewall. It is in /etc, so that it also runs after a rollback to an old release.
[Unit]
Description=Load the last rules of the firewall
DefaultDependencies=no
ConditionPathExists={SAVED_RULES}
After=local-fs.target nftables.service
Wants=network-pre.target
Before=network-pre.target proa-config-try.service proa-cloudinit.service

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=-/usr/sbin/nft -f {SAVED_RULES}
"""


def main() -> int:
    """Update the firewall, and return the exit status."""
    system = system_from_environment()
    try:
        update(system)
    except (MachineError, OSError) as error:
        print(f"cannot update the firewall: {error}", file=sys.stderr)
        return 1
    return 0


def update(system: System) -> None:
    """Make the kernel's rules match the documents and the machine."""
    with file_locks.acquire(system.path(_LOCK)):
        listed_rules = host.listed(system)
        if listed_rules is None:
            _turn_off(system)
            return
        rules = [*listed_rules, *host.always_open(system, listed_rules)]
        earlier = _ssh_access(system)
        # sshd reports no ports while its settings have a mistake.
        ports = host.ssh_ports(system) or set(earlier) or {22}
        decision = policy.decide(rules, ssh_ports=ports, earlier=earlier)
        if decision.waiting:
            login = host.last_login(system)
            decision = policy.decide(rules, ssh_ports=ports, earlier=earlier, login=login)
        _turn_on(system, decision)


def _turn_on(system: System, decision: policy.Decision) -> None:
    services, peers = host.cluster_services(system)
    uplinks = host.uplinks(system)
    text = ruleset.render(decision.rules, services=services, peers=peers, uplinks=uplinks)
    _load(system, text)
    state = State(rules=decision.rules, services=tuple(services), waiting=decision.waiting)
    if state != read_state(system):
        _write(system, FIREWALL_STATE, json.dumps(state.as_json()))
        print("; ".join(filter(None, (state.summary, state.warning))))
    _systemctl(system, "start", _WATCH_FILES)
    _systemctl(system, "start" if decision.waiting else "stop", _WATCH_LOGINS)
    # Last, so that a full disk does not prevent the steps above.
    access = {port: list(map(str, rules)) for port, rules in decision.ssh_access.items()}
    _write(system, _SSH_ACCESS, json.dumps(access))
    _write(system, SAVED_RULES, text)
    _write(system, _LOADER_FILE, _LOADER_TEXT)
    link = system.path(_LOADER_LINK)
    if not link.is_symlink():
        link.parent.mkdir(exist_ok=True)
        link.symlink_to(Path("..", _LOADER))
        system.files.fsync_dir(link.parent)


def _turn_off(system: System) -> None:
    was_on = system.path(FIREWALL_STATE).exists()
    _load(system, ruleset.REMOVE)
    # While the saved rules exist, the next boot runs this program again.
    for path in (FIREWALL_STATE, _SSH_ACCESS, _LOADER_LINK, _LOADER_FILE, SAVED_RULES):
        system.files.remove(system.path(path))
    _systemctl(system, "stop", _WATCH_FILES, _WATCH_LOGINS, _LOADER)
    if was_on:
        print("the firewall is off")


def _load(system: System, text: str) -> None:
    _write(system, _NEW_RULES, text)
    system.output("nft", "-f", str(system.path(_NEW_RULES)))


def _ssh_access(system: System) -> policy.SshAccess:
    """Return who could use SSH so far. Without a valid record, everyone could."""
    with contextlib.suppress(ValueError, TypeError, AttributeError):
        saved = json.loads(system.text(_SSH_ACCESS))
        return {int(port): tuple(map(parse, rules)) for port, rules in saved.items()}
    return {}


def _write(system: System, path: str, text: str) -> None:
    if system.text(path) != text.rstrip("\n"):
        system.path(path).parent.mkdir(parents=True, exist_ok=True)
        system.files.replace(system.path(path), text)


def _systemctl(system: System, verb: str, *units: str) -> None:
    # It fails during a shutdown, and for units that are not loaded.
    system.run(["systemctl", "--no-block", verb, *units], 60)
