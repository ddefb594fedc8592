"""Keep a suspected copy from acting as its original until the case is decided."""

from __future__ import annotations

import contextlib
import json

from proa.machine import fleet
from proa.machine.identity import SEEN, decide, evidence, identity_files, neighbours
from proa.machine.identity.evidence import Evidence, Record
from proa.machine.system.files import FileProblem
from proa.machine.system.machine import HELD, System
from proa.wire.fleet_map import INTERFACE
from proa.wire.record import replace

_GREETING = "/run/motd.d/proa-identity"

_LINK_DOWN = "/run/systemd/network/50-proa-private.network.d/zz-proa-identity.conf"

_CHECK = "proa-identity.service"
_RENEW = "proa-identity-renew.service"
_TIMER = "proa-identity.timer"

# These use the identity with other machines. Docker does so only in a swarm.
_SERVICES = ("proa-cluster.service", "etcd.service", "proa-reboot.service", "proa-update.service")


def notice(system: System, record: Record, seen: Evidence) -> None:
    """Act on evidence that differs from the record, before the services of a cluster start."""
    member = bool(identity_files.memberships(system))
    finding = "copy" if record.becoming else decide.at_boot(record.evidence, seen, member=member)
    if finding == "same":
        evidence.save(
            system.root, replace(record, evidence=evidence.updated(record.evidence, seen))
        )
        return
    if earlier := evidence.load(system.root, SEEN):  # only one stage of a boot knows the instance
        seen = evidence.updated(earlier.evidence, seen)
    evidence.save(system.root, Record(seen), SEEN)
    hold(system)
    system.output("systemctl", "start", "--no-block", _RENEW if finding == "copy" else _CHECK)


def check(system: System) -> None:
    """Look for the original, then renew the identity, continue with it, or check again later."""
    record = evidence.load(system.root)
    if record is None or not system.identity_is_held:
        return
    if system.path(_LINK_DOWN).exists():  # the evidence may have come after networkd's start
        system.run(["ip", "link", "set", INTERFACE, "down"], 60)
    old = neighbours.recorded(system)
    current = neighbours.links(system.output("ip", "-json", "address"))
    member = bool(identity_files.memberships(system))
    action = decide.on_network(
        record,
        current_evidence(system),
        member=member,
        original_answers=neighbours.answers(old, record.evidence.cards, current),
        address=neighbours.compare(old, current),
    )
    if action == "continue":
        with contextlib.suppress(FileProblem):  # a full disk must not stop a member
            evidence.save(system.root, replace(record, continued=member))
        _release(system)
    else:
        system.output("systemctl", "start", "--no-block", _RENEW if action == "renew" else _TIMER)
    _write(system, _GREETING, "".join(f"Warning: {line}\n" for line in warnings(system)))


def keep(system: System) -> None:
    """Record that the identity on this disk belongs to this machine."""
    system.output("systemctl", "stop", _TIMER, _CHECK)
    record = evidence.load(system.root) or Record(Evidence())
    evidence.save(system.root, replace(record, evidence=current_evidence(system), continued=False))
    for path in (SEEN, _GREETING):
        system.path(path).unlink(missing_ok=True)
    if system.identity_is_held:
        _release(system)


def current_evidence(system: System) -> Evidence:
    """Return the evidence of this boot."""
    if seen := evidence.load(system.root, SEEN):
        return evidence.observe(system.root, seen.evidence.instance)
    status = json.loads(system.text("/run/proa/cloudinit.json") or "{}")
    return evidence.observe(system.root, status.get("instance_id") or "")


def changes(system: System) -> tuple[str, ...]:
    """Return the changes that make this disk a suspected copy."""
    seen = evidence.load(system.root, SEEN)
    record = evidence.load(system.root) if seen else None
    return decide.changes(record.evidence, seen.evidence) if record and seen else ()


def warnings(system: System) -> tuple[str, ...]:
    """Return warnings for the owner: what is unclear, and what to do."""
    changed = changes(system)
    if not changed:
        return ()
    held = ", so it stays out of its cluster and does not update" if system.identity_is_held else ""
    return (
        f"this machine may be a copy (new {', new '.join(changed)}){held}. If it is one, run "
        "`sudo proactl identity renew`. If it was moved, repaired or restored, run "
        "`sudo proactl identity keep`",
    )


# --- Holding services back ----------------------------------------------------------------------


def hold(system: System) -> list[str]:
    """Keep the services that use the identity from starting in this boot, and return them."""
    units = sorted({*_SERVICES, *identity_files.memberships(system)})
    _write(system, HELD, "")
    drop_in = f"[Unit]\nAfter={_CHECK}\nConditionPathExists=!{HELD}\n"
    for unit in units:
        _write(system, f"/run/systemd/system/{unit}.d/zz-proa-identity.conf", drop_in)
    if system.path(fleet.NETDEV).exists():
        # The other machines would send the original's traffic to whichever has answered last.
        _write(system, _LINK_DOWN, "[Link]\nActivationPolicy=manual\n")
    system.output("systemctl", "daemon-reload")
    return units


def _release(system: System) -> None:
    system.path(HELD).unlink()
    system.output("systemctl", "stop", _TIMER)
    if system.path(_LINK_DOWN).exists():
        system.path(_LINK_DOWN).unlink()
        system.run(["ip", "link", "set", INTERFACE, "up"], 60)
        system.output("systemctl", "restart", "--no-block", "proa-fleet.service")
    # During the boot, the services are still waiting for the first check.
    for unit in (*identity_files.memberships(system), "proa-reboot.service"):
        if system.output("systemctl", "show", "-P", "ConditionTimestamp", unit).strip():
            if unit == "docker.service":  # the socket fails if its service does not start
                system.run(["systemctl", "reset-failed", "docker.socket"], 60)
            system.output("systemctl", "start", "--no-block", unit)


def _write(system: System, path: str, text: str) -> None:
    system.path(path).parent.mkdir(parents=True, exist_ok=True)
    system.path(path).write_text(text)
