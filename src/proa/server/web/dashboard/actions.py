"""What the dashboard's buttons do. Each needs the scope that its operation has in the API."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from starlette.datastructures import QueryParams

from proa.server import operations
from proa.server.context import RequestContext
from proa.server.model import Rules, Trust
from proa.server.updates import inventory, machines, rollouts
from proa.server.web.dashboard import access, browser, machine_pages, pages, parameters
from proa.server.web.dashboard.access import Visitor
from proa.server.web.dashboard.render import link
from proa.wire.errors import ErrorKind, UserError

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
_ON_SELECTION: dict[str, Callable[..., Any]] = {
    "label": machines.label_machines,
    "unlabel": machines.label_machines,
    "approve-selected": machines.approve_machines,
    "remove": machines.remove_machines,
}
_OPERATIONS: dict[str, Callable[..., Any]] = {
    **_ON_ROLLOUT,
    **_ON_MACHINE,
    **_ON_SELECTION,
    "start": rollouts.start_rollout,
    "approve-all": machines.approve_all,
}


def perform(context: RequestContext, visitor: Visitor, form: QueryParams) -> str:
    """Do what a form asks for, and return the URL of the page that shows the result."""
    action = form.get("action", "")
    if (operation := _OPERATIONS.get(action)) is None:
        raise UserError("there is no such action", kind=ErrorKind.USAGE)
    access.require(visitor, operations.ROUTES[operation].scope)
    if action in _ON_MACHINE:
        (machine,) = operation(context, [form.get("id", "")])
        return link("machine", id=machine.id)
    if action in _ON_SELECTION:
        return _change_selection(context, action, form)
    if action in _ON_ROLLOUT:
        rollout = pages.current_rollout(context, form)
        # Stopping is always safe. The others must do what their button has said.
        if action != "stop":
            _check_unchanged(form, f"{rollout.id} {rollout.state} {rollout.wave}")
        operation(context, rollout.channel, **({"force": True} if action == "force" else {}))
        return link("rollout", channel=rollout.channel)
    if action == "start":
        return _start(context, form)
    _check_unchanged(
        form, str(inventory.list_machines(context, trust=Trust.PENDING, limit=1).total)
    )
    operation(context)
    return link("machines")


def _change_selection(context: RequestContext, action: str, form: QueryParams) -> str:
    selection = machine_pages.selected(context, form)
    ids = [machine.id for machine in selection]
    if action in ("label", "unlabel"):
        value = form.get("value", "").strip() if action == "label" else None
        machines.label_machines(context, ids, {form.get("name", "").strip(): value})
    else:
        _check_unchanged(form, machine_pages.fingerprint(selection))
        _ON_SELECTION[action](context, ids)
    back = browser.safe_page(form.get("back") or "machines")
    if action == "remove" and back.startswith("./machine?"):
        return link("machines")
    return back


def _start(context: RequestContext, form: QueryParams) -> str:
    channel = form.get("channel", "")
    version = form.get("version", "")
    _check_unchanged(form, pages.before_start(context, channel, version)["seen"])
    rules = Rules(
        sizes=tuple(parameters.parse_number(size, "a wave") for size in _words(form, "waves")),
        canaries=_words(form, "canaries"),
    )
    rollouts.start_rollout(context, channel, version, rules, now=bool(form.get("now")))
    return link("rollout", channel=channel)


def _words(form: QueryParams, name: str) -> tuple[str, ...]:
    """Return the items of a field, which commas or spaces separate."""
    return tuple(form.get(name, "").replace(",", " ").split())


def _check_unchanged(form: QueryParams, now: str) -> None:
    if form.get("seen") != now:
        hint = "Nothing was done. Look at the page again."
        raise UserError(
            "this has changed since the page was shown", hint=hint, kind=ErrorKind.WRONG_STATE
        )
