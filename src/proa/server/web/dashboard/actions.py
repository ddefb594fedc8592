"""What the dashboard's buttons do. Each needs the scope that its operation has in the API."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from starlette.datastructures import QueryParams

from proa.server import operations
from proa.server.fleet import inventory, machines, rollouts
from proa.server.fleet.context import STATE_EXIT, USAGE_EXIT, Fleet
from proa.server.fleet.tokens import Denied
from proa.server.model import Trust
from proa.server.web.dashboard import pages
from proa.server.web.dashboard.access import Visitor
from proa.server.web.dashboard.render import link
from proa.wire.errors import UserError

_ON_ROLLOUT: dict[str, Callable[..., Any]] = {
    "stop": rollouts.stop_rollout,
    "continue": rollouts.continue_rollout,
    "force": rollouts.continue_rollout,
    "back": rollouts.take_back,
}
_ON_MACHINE: dict[str, Callable[..., Any]] = {
    "approve": machines.approve_machines,
    "pin": machines.pin_machines,
    "unpin": machines.unpin_machines,
}
_OPERATIONS = _ON_ROLLOUT | _ON_MACHINE | {"approve-all": machines.approve_all}


def perform(fleet: Fleet, visitor: Visitor, form: QueryParams) -> str:
    """Do what a form asks for, and return the URL of the page that shows the result."""
    action = form.get("action", "")
    if (operation := _OPERATIONS.get(action)) is None:
        raise UserError("there is no such action", code=USAGE_EXIT)
    if not visitor.may(operations.ROUTES[operation].scope):
        raise Denied(403, f"the role {visitor.role} may not do this", "Ask an administrator.")
    if action in _ON_MACHINE:
        (machine,) = operation(fleet, [form.get("id", "")])
        return link("machine", id=machine.id)
    if action in _ON_ROLLOUT:
        rollout = pages.current_rollout(fleet, form)
        # Stopping is always safe. The others must do what their button has said.
        if action != "stop":
            _check_unchanged(form, f"{rollout.id} {rollout.state} {rollout.wave}")
        operation(fleet, rollout.channel, **({"force": True} if action == "force" else {}))
        return link("rollout", channel=rollout.channel)
    _check_unchanged(form, str(inventory.list_machines(fleet, trust=Trust.PENDING, limit=1).total))
    operation(fleet)
    return link("machines")


def _check_unchanged(form: QueryParams, now: str) -> None:
    if form.get("seen") != now:
        hint = "Nothing was done. Look at the page again."
        raise UserError("this has changed since the page was shown", hint=hint, code=STATE_EXIT)
