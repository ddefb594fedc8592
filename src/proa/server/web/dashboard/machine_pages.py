"""The list of machines, a machine's page, and the confirmation of a change to machines."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from starlette.datastructures import QueryParams

from proa.server.context import RequestContext
from proa.server.model import Stage, Status, Trust
from proa.server.monitoring import figures, timeline, why, workload
from proa.server.updates import channels, inventory, reboots
from proa.server.updates.inventory import ListedMachine, Sort
from proa.server.web.dashboard import browser, charts, parameters
from proa.server.web.dashboard.parameters import PAGE_SIZE, TemplateValues
from proa.wire.errors import ErrorKind, UserError
from proa.wire.text import printable

CHANGES = ("label", "approve", "remove")

_SELECTIONS: dict[str, tuple[str, dict[str, Any]]] = {
    "": ("All machines", {}),
    "problems": ("Any problem", {"problems": True}),
    "unhealthy": ("Unhealthy", {"unhealthy": True}),
    "missing": ("Stopped reporting", {"missing": True, "off": False}),
    "off": ("Shut down", {"off": True}),
    "absent": ("Stopped or shut down", {"missing": True}),
    "pending": ("Waiting for approval", {"trust": Trust.PENDING}),
    "unsigned": ("Not signing reports", {"trust": Trust.UNSIGNED}),
    "disks": ("Disk problem", {"disk_problem": True}),
    "pinned": ("Pinned", {"pinned": True}),
    Status.STAGED: ("Update staged", {"status": Status.STAGED}),
    Status.ROLLED_BACK: ("Rolled back", {"status": Status.ROLLED_BACK}),
    Status.DEFERRED: ("Update deferred", {"status": Status.DEFERRED}),
    Status.FAILED: ("Installation failed", {"status": Status.FAILED}),
    Status.UNKNOWN_GROUP: ("Unknown group", {"status": Status.UNKNOWN_GROUP}),
}


def machine_list(context: RequestContext, query: QueryParams) -> TemplateValues:
    show = query.get("show", "")
    stage = query.get("stage", "")
    if show not in _SELECTIONS or stage not in list(Stage):
        raise UserError("there is no such filter", kind=ErrorKind.USAGE)
    sort = query.get("sort") or Sort.STATUS
    if sort not in list(Sort):
        raise UserError("there is no such order", kind=ErrorKind.USAGE)
    filters: dict[str, Any] = {
        name: query.get(name, "").strip() for name in ("group", "version", "variant", "after")
    }
    text = query.get("q", "").strip()
    page = inventory.list_machines(
        context,
        **_SELECTIONS[show][1] | filters,
        query=text,
        channel=query.get("channel", ""),
        wave=parameters.number(query, "wave"),
        stage=Stage(stage) if stage else None,
        sort=Sort(sort),
        reverse=bool(query.get("reverse")),
        limit=PAGE_SIZE,
    )
    return {
        "page": page,
        "sort": sort,
        "sortable": [order for order in Sort if text or inventory.can_sort(order, page.total)],
        "selections": {name: label for name, (label, _) in _SELECTIONS.items()},
        "groups": [group.name for group in channels.list_groups(context) if group.machines],
        "pending": inventory.list_machines(context, trust=Trust.PENDING, limit=1).total,
    }


def machine(context: RequestContext, query: QueryParams) -> TemplateValues:
    explanation = why.explain(context, query.get("id", ""))
    machine_id = explanation.machine.id
    try:
        log = inventory.failure_log(context, machine_id)
    except UserError as error:
        if error.kind is not ErrorKind.NOT_FOUND:
            raise
        log = None
    return {
        "why": explanation,
        "present": workload.present_health(context, machine_id),
        "workload": workload.workload(context, machine_id),
        "log": log,
        "tiles": charts.of_machine(figures.machine_figures(context, machine_id), context.now),
        "history": timeline.machine_history(context, machine_id),
    }


def change(context: RequestContext, query: QueryParams) -> TemplateValues:
    if (action := query.get("change")) not in CHANGES:
        raise UserError("there is no such action", kind=ErrorKind.USAGE)
    selection = selected(context, query)
    return {
        "action": action,
        "machines": selection,
        "lock_holders": {reboot.id for reboot in reboots.list_reboots(context)},
        "seen": fingerprint(selection),
        "back": browser.safe_page(query.get("back") or "machines"),
    }


def selected(context: RequestContext, values: QueryParams) -> list[ListedMachine]:
    """Return the machines that a page or a form names."""
    ids = values.getlist("id")
    if not 1 <= len(ids) <= PAGE_SIZE:
        hint = "Go back, and tick the box beside each machine."
        raise UserError(f"select from 1 to {PAGE_SIZE} machines", hint=hint, kind=ErrorKind.USAGE)
    selection = inventory.named_machines(context, ids)
    # Operations take an invented ID that is the name of an approved machine for that machine.
    if clashes := set(ids) - {machine.id for machine in selection}:
        message = printable(f"the ID {min(clashes)} is also the name of another machine")
        hint = "Nothing was done. Leave this machine out of the selection."
        raise UserError(message, hint=hint, kind=ErrorKind.USAGE)
    return selection


def fingerprint(machines: Sequence[ListedMachine]) -> str:
    """Return a text that changes with what a person relies on to approve or remove machines."""
    return parameters.digest(
        [(machine.id, machine.alias, machine.public_key, machine.missing) for machine in machines]
    )
