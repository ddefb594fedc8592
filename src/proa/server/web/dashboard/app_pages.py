"""The overview of applications, and the machines of one."""

from __future__ import annotations

from starlette.datastructures import QueryParams

from proa.server.context import RequestContext
from proa.server.monitoring import apps
from proa.server.web.dashboard import parameters
from proa.server.web.dashboard.parameters import PAGE_SIZE, TemplateValues
from proa.wire.apps import check_name

_MAX_APPS = 200


def overview(context: RequestContext, query: QueryParams) -> TemplateValues:
    all_apps = sorted(apps.list_apps(context), key=lambda app: not app.needs_attention)
    return {"apps": all_apps[:_MAX_APPS], "omitted": len(all_apps[_MAX_APPS:])}


def app(context: RequestContext, query: QueryParams) -> TemplateValues:
    name = check_name(query.get("app", ""))
    revision = parameters.number(query, "revision")
    page = apps.list_app_instances(
        context, app=name, revision=revision, after=query.get("after", ""), limit=PAGE_SIZE
    )
    return {"name": name, "revision": revision, "page": page}
