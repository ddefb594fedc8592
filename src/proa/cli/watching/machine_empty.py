"""``proa machines empty``."""

from __future__ import annotations

import argparse
import time
from dataclasses import asdict

from proa.cli.common import app_output, options, progress
from proa.fleet import directory, emptying
from proa.fleet.directory import Fleet
from proa.fleet.emptying import Emptying
from proa.fleet.plan_emptying import AppStep, Treatment
from proa.wire.app_backups import Reason, Snapshot
from proa.wire.errors import UserError
from proa.wire.words import duration


def run(args: argparse.Namespace) -> int:
    """Empty a machine, and return the exit status."""
    fleet = directory.load()
    source, destination = (fleet.name_of(word) or word for word in (args.machine, args.to))
    owner = _Owner(fleet, args)
    try:
        result = emptying.run(fleet, source, destination, owner, progress.TERMINAL)
    except (KeyboardInterrupt, UserError):
        if owner.has_begun:
            progress.warn(f"{source} is not empty yet; the same command continues.")
        raise
    left = [
        s.app for s in result.steps if s.treatment is Treatment.STAY or s.app in result.failures
    ]
    if args.json:
        options.show_json(_document(result, is_empty=not left, is_dry_run=args.dry_run))
    elif owner.has_begun:
        owner.show(*_conclusion(fleet, result, left))
    return 1 if left else 0


class _Owner(app_output.Printer):
    def __init__(self, fleet: Fleet, args: argparse.Namespace) -> None:
        super().__init__(list(fleet.machines) or [""], as_json=args.json)
        self._fleet = fleet
        self._args = args
        self.has_begun = False

    def approve(self, plan: Emptying) -> bool:
        if not plan.steps:
            self.show(f"{plan.source} has no applications.")
            return False
        if plan.source not in self._fleet.machines:
            self.show(f"{plan.source} was removed from the fleet.")
        elif plan.is_dead:
            self.show(f"{plan.source} answers neither this computer nor the other machines.")
        width = max(len(step.app) for step in plan.steps)
        for step in plan.steps:
            self.show(f"  {step.app:<{width}}  {_intention(step, plan.source)}")
            if step.hint:
                self.show(f"  {'':<{width}}  {step.hint}")
        if self._args.dry_run or all(step.treatment is Treatment.STAY for step in plan.steps):
            return False
        if plan.is_dead and not self._args.yes:
            details = [f"Power {plan.source} off at your provider, in case it still has visitors."]
            if any(step.backup for step in plan.steps):
                details.insert(0, "The applications lose what was written after their backups.")
            self.confirm(f"Empty {plan.source}?", "if you mean it, add --yes", details)
        self.has_begun = True
        return True

    def finished(self, step: AppStep, sentence: str, *, is_good: bool) -> None:
        self.show(
            f"{progress.DONE} {sentence}"
            if is_good
            else f"{progress.FAILED} {step.app}: {sentence}"
        )


def _intention(step: AppStep, source: str) -> str:
    if step.backup:
        doubt = ", and may be inconsistent" * (step.backup.reason == Reason.INCONSISTENT)
        origin = f" of {step.backup.machine}" * (step.backup.machine != source)
        return f"restore on {step.to}; the newest backup{origin} is {_age(step.backup)} old{doubt}"
    return {
        Treatment.MOVE: f"move to {step.to}",
        Treatment.DROP: f"drop this copy; it runs on {step.to}",
        Treatment.DEPLOY: f"deploy its files to {step.to}; it has no data",
        Treatment.STAY: f"stays: {step.reason}",
    }[step.treatment]


def _age(backup: Snapshot) -> str:
    return duration(time.time() - backup.time)


def _conclusion(fleet: Fleet, result: Emptying, left: list[str]) -> list[str]:
    source = result.source
    lines = [
        f"The data of {step.app} is {_age(step.backup)} old. Later writes are only on {source}."
        for step in result.steps
        if step.backup and step.app not in result.failures
    ]
    if result.records:
        lines.append("Unless a load balancer serves these names, give them only these DNS records:")
        lines += [f"    {record}" for record in result.records]
    if left:
        return [*lines, f"Not finished: {', '.join(left)}. The same command continues."]
    if source not in fleet.machines:
        return [*lines, f"{source} is empty. Commit proa-fleet.json."]
    if result.is_dead:
        lines.append(f"{source} is empty, and does not start these applications if it returns.")
    else:
        lines.append(f"{source} is empty. It forwards requests until a day after DNS has changed.")
    advice = f"to remove it: proa machines remove {source}"
    if source == fleet.first:
        advice = "to replace its update server: proa install root@ADDRESS --restore proa.backup"
    return [*lines, "  commit proa-fleet.json", f"  {advice}"]


def _document(result: Emptying, *, is_empty: bool, is_dry_run: bool) -> dict[str, object]:
    apps = [
        {
            "name": step.app,
            "action": step.treatment,
            "to": step.to,
            "backup": step.backup and asdict(step.backup),
            "problem": result.failures.get(step.app, step.reason),
        }
        for step in result.steps
    ]
    return {
        "machine": result.source,
        "dead": result.is_dead,
        "dry_run": is_dry_run,
        "ok": is_empty,
        "apps": apps,
        "records": result.records,
    }
