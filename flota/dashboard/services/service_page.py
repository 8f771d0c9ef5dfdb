"""A service's page: its last crash, its addresses and request metrics, its tasks and its spec."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from aiohttp import web

from flota.base.wall_time import date_before
from flota.client.logs import last_lines
from flota.client.text.formatting import seconds_of
from flota.client.text.rollout import release_facts
from flota.dashboard.rendering.charts import charts, replica_chart, request_charts
from flota.dashboard.rendering.pages import CLUSTER, FIGURES, VIEWS, browser_session_of, links_of, session_of, show
from flota.dashboard.rendering.problems import problem_list
from flota.dashboard.rendering.uses import Uses
from flota.dashboard.services import service_details
from flota.dashboard.services.addresses import ADDRESSES, ports_of
from flota.dashboard.services.services import (
    Editable,
    ended,
    facts,
    find,
    is_hook,
    replicas_of,
    runs,
    task_listing,
    unreachable_waits,
)
from flota.dashboard.state.periods import period_of
from flota.dashboard.state.polled_state import following
from flota.dashboard.state.view_models import FRESH_SECONDS, task_renamer
from flota.dashboard.volumes.volumes import rows_with_users
from flota.specs.services.schedules import schedule_facts
from flota.specs.services.service_tasks import may_end

routes = web.RouteTableDef()

_LAST_LINES = 15
# Seconds that the page waits for optional data.
_TIMEOUT = 1.5
_SHOWN_SCALINGS = 8


@routes.get("/services/{name}")
async def service(request: web.Request) -> web.StreamResponse:
    """Render the page of a service."""
    app = request.app
    # The crashed task's last log lines, fetched once and reused for the page's updates.
    lines: dict[str, list[str]] = {}
    editable = Editable(request)
    uses = Uses(request, "volumes", _TIMEOUT)

    async def make() -> Mapping[str, Any]:
        period = period_of(request.query)
        await app[ADDRESSES].refresh()
        found, cluster, figures = find(request), app[CLUSTER], app[FIGURES]
        tables = cluster.tables
        stored, tasks = tables.services[found.id], list(tables.of_service.get(found.id, {}).values())
        spec, names = stored.spec, {node.id: node.name for node in app[VIEWS].nodes(tables)}
        since = 0.0 if found.tone in ("bad", "busy") and found.has_crashed else date_before(FRESH_SECONDS)
        crash = service_details.last_crash(tasks, since, should_run=not may_end(stored))
        if found.is_scheduled and found.tone == "ok" and not stored.schedule_status.HasField("active"):
            # The job's last run succeeded. Earlier failures appear in the table of runs.
            crash = None
        if crash is not None and crash.task_id not in lines and links_of(request).logs(found.name):
            with suppress(TimeoutError):
                async with asyncio.timeout(_TIMEOUT):
                    newest = await last_lines(session_of(request), crash.task_id, _LAST_LINES)
                    lines.clear()
                    lines[crash.task_id] = newest
        addresses = app[ADDRESSES].of(stored)
        from_git = cluster.storage.followed.get(found.stack)
        rows = await rows_with_users(cluster, uses) if spec.task.container.mounts else []
        volumes = [row for row in rows if found.name in (row.users or ())]
        objects = {
            ("service", found.name),
            *(("volume", volume.name) for volume in volumes),
            *(("secret", address.secret) for address in addresses),
        }
        used = {cell.id: figures.now([cell.id]) for cell in found.cells}
        return {
            "service": found,
            "problems": problem_list(
                request, lambda problem: (problem.kind, problem.name) in objects, crash.error if crash else ""
            ),
            "ports": ports_of(stored, tables),
            "named": task_renamer(tasks, cluster.storage.homes),
            "listing": task_listing(request, found.cells, used, names),
            "may_edit": await editable(found.id),
            "names": names,
            "used": used,
            "ended": ended(tasks, names),
            "waits": await unreachable_waits(request, found.cells),
            "crash": crash,
            "last_lines": lines.get(crash.task_id) if crash is not None else None,
            "addresses": [(one, service_details.figures(figures.lately(found.id, one.place))) for one in addresses],
            "facts": facts(spec, {key: each.spec.annotations.name for key, each in tables.networks.items()}),
            "command": service_details.command(spec, browser_session_of(request).rights),
            "environment": service_details.environment(spec, browser_session_of(request).rights),
            "limits": service_details.limits(spec),
            "mounts": service_details.mounts(spec),
            "volumes": volumes,
            "git": from_git and following(from_git),
            "schedule": schedule_facts(stored),
            "next_run": seconds_of(stored.schedule_status.next_at),
            "runs": runs(stored, tasks),
            "charts": [
                *(request_charts(figures.requests(found.id, period), period) if addresses else ()),
                replica_chart(figures.replicas(found.id, period), period),
                *charts(figures.points(found.id, period), period),
            ],
            "scalings": [(seconds_of(one.at), one.replicas) for one in stored.scale.changes[::-1][:_SHOWN_SCALINGS]],
            "period": period,
            "replicas": None if spec.autoscale.max_replicas else replicas_of(spec),
            "releases": [(topic, text) for topic, text in release_facts(stored) if topic != "canary"],
            "canary": service_details.canary(stored),
            "hook": any(is_hook(each, found.id) for each in tables.configs.values()),
        }

    return await show(request, "service.html", make)
