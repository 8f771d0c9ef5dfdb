"""The page of a volume's backup plans. A plan is part of the spec of a service that mounts the volume."""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

from aiohttp import web

from flota.client import lookup
from flota.client.errors import InvalidInput
from flota.client.services import check_update, send_update
from flota.dashboard.access.rights import Rights
from flota.dashboard.rendering.actions import done, field_of, warner
from flota.dashboard.rendering.pages import CLUSTER, browser_session_of, require, segment, session_of, show
from flota.dashboard.rendering.questions import confirm, confirm_warnings
from flota.dashboard.rendering.uses import Uses
from flota.specs.access.ownership import STACK
from flota.specs.errors import BadValue
from flota.specs.findings import Finding
from flota.specs.volumes.backup_rules import mount_of
from flota.specs.volumes.backup_syntax import PERIODS, plan_of, plan_tree
from flota.specs.volumes.claims import claims_of
from flota.v1.control_pb2 import UpdateServiceRequest
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import BackupPlan, ServiceSpec
from flota.v1.types_pb2 import Mount

routes = web.RouteTableDef()

_PATH = "/resources/volumes/{name}/plans"
_FIELDS = ("to", "schedule", "time_zone", *(f"keep_{period}" for period in PERIODS), "before", "after")
_TEMPLATE = re.compile(r"\{\{[^{}]*\}\}")


class Holder(NamedTuple):
    """A service that mounts the volume at `path`, and its plans for the volume."""

    name: str
    stack: str
    path: str
    plans: list[BackupPlan]


def _is_mount_of(volume: str, mount: Mount | None) -> bool:
    """Whether the mount's source is the volume's name, or a template for it."""
    if mount is None:
        return False
    return re.fullmatch(".*".join(map(re.escape, _TEMPLATE.split(mount.source, 3))), volume) is not None


def _holder(volume: str, spec: ServiceSpec) -> Holder | None:
    paths = [mount.target for mount in claims_of(spec).volumes.mounts if _is_mount_of(volume, mount)]
    plans = [plan for plan in spec.backups if _is_mount_of(volume, mount_of(plan, spec))]
    return Holder(spec.annotations.name, spec.annotations.labels.get(STACK, ""), paths[0], plans) if paths else None


def holders_of(volume: str, users: Iterable[ServiceSpec]) -> list[Holder]:
    """Return those of the volume's users that can have a plan for it."""
    return [holder for spec in users if (holder := _holder(volume, spec))]


def may_plan(rights: Rights, holders: Iterable[Holder]) -> bool:
    return any(rights.change(holder.stack) for holder in holders)


@routes.get(_PATH)
async def plans(request: web.Request) -> web.StreamResponse:
    """Show the plans of the services that the user may change, and the form for another one."""
    volume, cluster, rights = request.match_info["name"], request.app[CLUSTER], browser_session_of(request).rights
    require(request, rights.operate, "change backup plans")
    uses = (await Uses(request, "volumes").of([volume])).get(volume, ())
    users = [(await lookup.service(session_of(request), use.name)).spec for use in uses if use.kind == "service"]
    holders = holders_of(volume, users)
    require(request, not holders or may_plan(rights, holders), f"change the services that use {volume}")

    async def make() -> Mapping[str, Any]:
        return {
            "volume": volume,
            "holders": [holder for holder in holders if rights.change(holder.stack)],
            "targets": [target.name for target in cluster.storage.targets],
            "periods": PERIODS,
            "plan_tree": plan_tree,
        }

    return await show(request, "backup_plans.html", make, live=False)


async def _change(
    request: web.Request, edit: Callable[[ServiceSpec, Holder], None]
) -> tuple[Service, UpdateServiceRequest, list[Finding]]:
    """Return the form's service, its update after `edit`, and the findings of that update. Raises ClientError."""
    volume, session = request.match_info["name"], session_of(request)
    service = await lookup.service(session, await field_of(request, "service"))
    update = UpdateServiceRequest(spec=service.spec)
    if (holder := _holder(volume, update.spec)) is None:
        raise InvalidInput(f"nothing was changed: {update.spec.annotations.name} no longer mounts {volume}")
    edit(update.spec, holder)
    return service, update, await check_update(session, service, update)


@routes.post(_PATH)
async def add(request: web.Request) -> web.StreamResponse:
    """Give the volume a plan."""
    volume = request.match_info["name"]
    try:
        plan = plan_of([(key, text) for key in _FIELDS if (text := await field_of(request, key))], volume)
    except BadValue as error:
        raise InvalidInput(error.of("backup plan of")) from None

    def append(spec: ServiceSpec, holder: Holder) -> None:
        plan.path = holder.path
        spec.backups.append(plan)

    service, update, findings = await _change(request, append)
    await confirm_warnings(request, f"Back up {volume} to {plan.to}?", "Add the plan", findings)
    await send_update(session_of(request), service, update, warner(request))
    return await done(request, f"{volume} has a plan for backups to {plan.to}", _PATH.format(name=segment(volume)))


@routes.post(_PATH + "/remove")
async def remove(request: web.Request) -> web.StreamResponse:
    """Take the volume's plan for one target away. Its backups stay."""
    volume, target = request.match_info["name"], await field_of(request, "to")

    def drop(spec: ServiceSpec, holder: Holder) -> None:
        plan = next((plan for plan in holder.plans if plan.to == target), None)
        if plan is None:
            raise InvalidInput(f"nothing was changed: {volume} has no plan for {target}")
        spec.backups.remove(plan)

    service, update, findings = await _change(request, drop)
    await confirm(request, f"Stop backing up {volume} to {target}? Its backups stay.", "Remove the plan", findings)
    await send_update(session_of(request), service, update, warner(request))
    return await done(request, f"{volume} is no longer backed up to {target}", _PATH.format(name=segment(volume)))
