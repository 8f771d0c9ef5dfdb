"""The service list, the placement and revision pages, and service actions. The detail page is in service_page.py."""

import copy
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import grpc
from aiohttp import web

from flota.base.wall_time import wall_time
from flota.client import lookup
from flota.client.errors import ClientError
from flota.client.findings import report
from flota.client.services import (
    change,
    check_removal,
    check_update,
    restart_tasks,
    revisions_of,
    scaled,
    send_update,
    set_spec,
    start_tasks,
    stop_tasks,
)
from flota.client.text.formatting import natural, seconds_of, short_image
from flota.client.text.summaries import display_name
from flota.dashboard.rendering.actions import done, field_of, warner
from flota.dashboard.rendering.listing import Listing, Status
from flota.dashboard.rendering.pages import CLUSTER, FIGURES, VIEWS, browser_session_of, segment, session_of, show
from flota.dashboard.rendering.questions import confirm, confirm_warnings
from flota.dashboard.services.addresses import ADDRESSES, ports_of
from flota.dashboard.state.usage_history import Used
from flota.dashboard.state.view_models import Cell, ServiceView, task_renamer, urgent_first
from flota.specs.access.ownership import HOOK, HOOK_SERVICE, STACK
from flota.specs.findings import Finding
from flota.specs.services.schedules import FAILURES, all_runs, duration_text, result_text, run_name
from flota.specs.sort_keys import creation_order
from flota.specs.stacks.stack_records import RECORD
from flota.specs.task_states import is_terminal, short_name
from flota.stacks.plan import Step, differences, plan_update
from flota.v1.control_pb2 import (
    CheckChangesRequest,
    ExplainServiceRequest,
    ListFilters,
    ListTasksRequest,
    NodeVerdict,
    PromoteUpdateRequest,
    RemoveServiceRequest,
    ResumeUpdateRequest,
    RunServiceRequest,
    UpdateServiceRequest,
)
from flota.v1.objects_pb2 import Config, Service, Task
from flota.v1.schedules_pb2 import JobRun
from flota.v1.specs_pb2 import ServiceSpec

routes = web.RouteTableDef()

_MAX_ENDED = 10
_CHECK_SECONDS = 2.0
_MAX_VERDICTS = 100
_RUN_TONES = {JobRun.STATE_RUNNING: "busy", JobRun.STATE_SUCCEEDED: "ok"}
# The scheduler's filters, in its order.
FILTERS = ("ready", "resources", "constraints", "platform", "host ports", "max replicas", "affinity")


def find(request: web.Request) -> ServiceView:
    """The service in the URL. Raises HTTPNotFound."""
    wanted = request.match_info["name"]
    for service in request.app[VIEWS].services(request.app[CLUSTER].tables):
        if wanted in (service.name, service.id):
            return service
    raise web.HTTPNotFound(text=f"No service is called {wanted}.")


@routes.get("/services")
async def services(request: web.Request) -> web.StreamResponse:
    """All services, the user's own first, then those with problems."""
    app = request.app

    async def make() -> Mapping[str, Any]:
        await app[ADDRESSES].refresh()
        tables = app[CLUSTER].tables
        found = urgent_first(app[VIEWS].services(tables))
        used = {each.id: app[FIGURES].now(cell.id for cell in each.cells) for each in found}
        listing = Listing(
            request.query,
            browser_session_of(request).rights.own_first(found, lambda each: each.stack),
            {
                "Name": lambda service: service.name,
                "State": lambda service: Status(service.tone, service.words),
                "Tasks": lambda service: service.done,
                "Image": lambda service: service.image,
                "Routes and ports": lambda service: " ".join((*service.routes, service.ports)),
                "CPU": lambda service: used[service.id].cpu,
                "Memory": lambda service: used[service.id].memory,
            },
        )
        shown = [tables.services[each.id] for each in listing.rows]
        addresses = {one.id: [*app[ADDRESSES].of(one), *ports_of(one, tables)] for one in shown}
        return {"listing": listing, "addresses": addresses, "now": used}

    return await show(request, "services.html", make)


def task_listing(
    request: web.Request, cells: Iterable[Cell], used: Mapping[str, Used], node_names: Mapping[str, str]
) -> Listing[Cell]:
    """The table of tasks on the page of a service or node."""
    return Listing(
        request.query,
        cells,
        {
            "Task": lambda task: task.name,
            "State": lambda task: task.state,
            "Node": lambda task: node_names.get(task.node, ""),
            "CPU": lambda task: used[task.id].cpu,
            "Memory": lambda task: used[task.id].memory,
        },
    )


class Ended(NamedTuple):
    """An ended task."""

    id: str
    name: str
    node: str
    state: str
    why: str
    since: float


async def unreachable_waits(request: web.Request, cells: Iterable[Cell]) -> dict[str, str]:
    """Why each task on an unreachable node is waiting, by task id. Empty if the managers do not answer."""
    if ids := [cell.id for cell in cells if cell.style == "silent"][:_MAX_VERDICTS]:
        with suppress(grpc.aio.AioRpcError):
            call = ListTasksRequest(filters=ListFilters(id_prefixes=ids))
            answer = await session_of(request).control.ListTasks(call, timeout=_CHECK_SECONDS)
            return {task.id: task.status.error for task in answer.tasks if task.status.error}
    return {}


class Editable:
    """Whether the user may change a service's spec and open shells in its tasks. Cached per spec version."""

    def __init__(self, request: web.Request) -> None:
        self._request = request
        self._answers: dict[tuple[str, int], bool] = {}

    async def __call__(self, service_id: str) -> bool:
        rights, service = (
            browser_session_of(self._request).rights,
            self._request.app[CLUSTER].tables.services.get(service_id),
        )
        if rights.admin or service is None or not rights.change(service.spec.annotations.labels.get(STACK, "")):
            return rights.admin
        if (key := (service.id, service.spec_version.index)) not in self._answers:
            if (answer := await _may_update(self._request, service)) is None:
                # Show the controls, and ask again next time. The managers check every action anyway.
                return True
            self._answers[key] = answer
        return self._answers[key]


async def _may_update(request: web.Request, service: Service) -> bool | None:
    """Whether a dry-run update is permitted, or None if `service` is outdated.

    The managers decide, because they know which settings are privileged.
    """
    trial = UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=service.spec)
    trial.spec.task.container.labels["dry-run"] = service.id
    try:
        check = CheckChangesRequest(changes=[CheckChangesRequest.Change(update_service=trial)], only_asks=True)
        return not (await session_of(request).control.CheckChanges(check, timeout=_CHECK_SECONDS)).denied
    except grpc.aio.AioRpcError as error:
        return None if error.code() == grpc.StatusCode.ABORTED else error.code() != grpc.StatusCode.PERMISSION_DENIED


class Run(NamedTuple):
    """A run of a scheduled job. `task_id` is its newest task, unless that task has been removed."""

    name: str
    result: str
    why: str
    tone: str
    task_id: str
    # `started_at` is 0 and `took` is empty for a run that never started. `took` is also empty during the run.
    started_at: float
    took: str


def runs(service: Service, tasks: Any) -> list[Run]:
    """Return the job's most recent runs, newest first."""
    by_age = sorted(tasks, key=lambda task: creation_order(task.meta))
    newest = {task.job_iteration.index: task.id for task in by_age if task.job_iteration.index}
    return [
        Run(
            run_name(run),
            result_text(run),
            run.message,
            "bad" if run.state in FAILURES else _RUN_TONES.get(run.state, "off"),
            newest.get(run.iteration, ""),
            seconds_of(run.started_at),
            duration_text(run, wall_time()) if run.HasField("ended_at") else "",
        )
        for run in all_runs(service.schedule_status)[:_MAX_ENDED]
    ]


@routes.post("/services/{name}/run")
async def run_now(request: web.Request) -> web.StreamResponse:
    """Start a run of a scheduled job."""
    found = find(request)
    await session_of(request).control.RunService(RunServiceRequest(service_id=found.id))
    return await done(request, f"A run of {found.name} has started")


def replicas_of(spec: ServiceSpec) -> int | None:
    """Return the number of replicas, or None for a global service or job."""
    if spec.HasField("replicated_job"):
        return spec.replicated_job.total_completions
    if spec.WhichOneof("mode") in ("global", "global_job"):
        return None
    return spec.replicated.replicas if spec.replicated.HasField("replicas") else 1


def ended(tasks: Any, names: Mapping[str, str]) -> list[Ended]:
    """The newest ended tasks."""
    over: list[Task] = sorted(filter(is_terminal, tasks), key=lambda task: -seconds_of(task.status.timestamp))
    return [
        Ended(
            task.id,
            display_name(task) if task.slot else task.service_annotations.name,
            names.get(task.node_id, task.node_id[:12]),
            short_name(task.status.state).lower(),
            task.status.error or (task.decisions[-1].text if task.decisions else task.status.message),
            seconds_of(task.status.timestamp),
        )
        for task in over[:_MAX_ENDED]
    ]


def facts(spec: ServiceSpec, networks: Mapping[str, str]) -> list[tuple[str, str, list[str]]]:
    """The objects that the service uses: label, link, names."""
    container = spec.task.container
    found = [
        ("Networks", "/resources/networks", [networks.get(each.target, each.target) for each in spec.task.networks]),
        ("Secrets", "/resources/secrets", [each.secret_name for each in container.secrets]),
        ("Configs", "/resources/configs", [each.config_name for each in container.configs]),
        ("Placement", "", list(spec.task.placement.constraints)),
    ]
    return [each for each in found if each[2]]


def is_hook(config: Config, service_id: str) -> bool:
    """Whether a config is the webhook of this service (image_updates.py)."""
    labels = config.spec.annotations.labels
    return labels.get(RECORD) == HOOK and labels.get(HOOK_SERVICE) == service_id


# --- placement --------------------------------------------------------------------------------------------------------


class Row(NamedTuple):
    """The scheduler's verdict on one node for a task. `refusals` maps each rejecting filter to its reason."""

    node_id: str
    name: str
    tasks: int
    refusals: Mapping[str, str]


class Question(NamedTuple):
    """All nodes' verdicts on one task, and how many nodes remain after each filter."""

    title: str
    text: str
    rows: list[Row]
    left: list[tuple[str, int]]
    more: int

    @property
    def steps(self) -> list[tuple[str, int]]:
        """The total number of nodes, then the number left after each filter that rejected any."""
        steps = [("all nodes", len(self.rows))]
        for name, left in self.left:
            if left < steps[-1][1]:
                steps.append((name, left))
        return steps if len(steps) > 1 else []

    @property
    def fits(self) -> int:
        """The number of suitable nodes."""
        return self.left[-1][1] if self.left else 0


def question(title: str, text: str, verdicts: list[NodeVerdict], more: int) -> Question:
    """Arrange the verdicts as a funnel of filters, and as a table of nodes against filters."""
    rows = [
        Row(
            each.node_id,
            each.hostname or each.node_id[:12],
            each.tasks_of_service,
            {refusal.filter: refusal.reason for refusal in each.refusals},
        )
        for each in verdicts
    ]
    known = [*FILTERS, *sorted({name for row in rows for name in row.refusals} - set(FILTERS))]
    left, standing = [], rows
    for name in known:
        standing = [row for row in standing if name not in row.refusals]
        left.append((name, len(standing)))
    return Question(title, text, rows[:_MAX_VERDICTS], left, more + max(0, len(rows) - _MAX_VERDICTS))


@routes.get("/services/{name}/placement")
async def placement(request: web.Request) -> web.StreamResponse:
    """`service explain` as a page: by node and filter."""
    session, cluster = session_of(request), request.app[CLUSTER]

    async def make() -> Mapping[str, Any]:
        found = find(request)
        answer = await session.control.ExplainService(ExplainServiceRequest(service_id=found.id))
        questions = [
            question(f"{display_name(each.task)} waits", each.task.status.error or each.task.status.message,
                     list(each.nodes), each.nodes_left_out)
            for each in answer.tasks
            if each.nodes
        ]  # fmt: skip
        if not questions:
            questions.append(question("One more task", "", list(answer.nodes), answer.nodes_left_out))
        live = [each.task for each in answer.tasks if not is_terminal(each.task)]
        decisions = [
            (display_name(task), seconds_of(task.decisions[-1].at), "; ".join(one.text for one in task.decisions))
            for task in live
            if task.decisions
        ]
        return {
            "service": found,
            "questions": questions,
            "named": task_renamer(cluster.tables.of_service.get(found.id, {}).values(), cluster.storage.homes),
            "decisions": sorted(decisions, key=lambda each: natural(each[0])),
        }

    return await show(request, "placement.html", make)


# --- revisions --------------------------------------------------------------------------------------------------------


@routes.get("/services/{name}/revisions")
async def revisions(request: web.Request) -> web.StreamResponse:
    """Show the revisions of a service's spec, with the changes between them."""
    session = session_of(request)

    async def make() -> Mapping[str, Any]:
        found = find(request)
        service, past, networks = await revisions_of(session, found.id)
        present = next((each for each in past if each.spec_version == service.spec_version), None)
        rows = [
            {
                "number": revision.number,
                "since": seconds_of(revision.since),
                "why": revision.why,
                "image": short_image(revision.spec.task.container.image),
                "changes": differences(before.spec, revision.spec, networks) if before is not None else (),
                "present": revision is present,
                "back": differences(present.spec, revision.spec, networks) if present is not None else (),
            }
            for before, revision in zip([None, *past], past, strict=False)
        ]
        return {"service": found, "revisions": rows[::-1], "may_edit": await Editable(request)(found.id)}

    return await show(request, "revisions.html", make)


# --- actions ----------------------------------------------------------------------------------------------------------


def _may_change(request: web.Request, service: Service) -> bool:
    return browser_session_of(request).rights.change(service.spec.annotations.labels.get(STACK, ""))


async def update_findings(request: web.Request, service: Service, update: UpdateServiceRequest) -> list[Finding]:
    """Return the findings of a dry run. Without the rights there is none, so the audit log names the real refusal."""
    return await check_update(session_of(request), service, update) if _may_change(request, service) else []


async def changed(request: web.Request, name: str, text: str, back: str = "") -> web.StreamResponse:
    """Like `done`, for a change of a service's spec. It does not claim an effect on a stopped service."""
    if not (await lookup.service(session_of(request), name)).spec.stopped:
        return await done(request, text, back)
    return await done(request, f"{name} is stopped. The change is saved, and applies when you press “Start”.", back)


@routes.post("/services/{name}/scale")
@routes.post("/services/{name}/scale/check")
async def scale(request: web.Request) -> web.StreamResponse:
    """Change the number of replicas."""
    wanted, name = await field_of(request, "replicas"), request.match_info["name"]
    if not wanted.isascii() or not wanted.isdigit() or len(wanted) > 6:
        raise ClientError(f"invalid number of replicas {wanted!r}: a whole number is needed, below a million")
    service = await lookup.service(session_of(request), name)
    warnings: list[str] = []
    spec = scaled(service, int(wanted), warnings.append)
    warnings += await update_findings(request, service, UpdateServiceRequest(spec=spec))
    await confirm_warnings(request, f"Scale {name} to {wanted}?", "Scale", warnings)
    await set_spec(session_of(request), service, spec, warner(request))
    return await changed(request, name, f"{name} is scaled to {wanted}")


@routes.post("/services/{name}/{verb:restart|stop|start}")
@routes.post("/services/{name}/{verb:restart|stop}/check")
async def run(request: web.Request) -> web.StreamResponse:
    """Restart, stop or start the service's tasks."""
    name = request.match_info["name"]
    verbs = {
        "restart": (restart_tasks, f"The tasks of {name} are replaced"),
        "stop": (stop_tasks, f"{name} is stopped"),
        "start": (start_tasks, f"{name} is started"),
    }
    verb, service = request.match_info["verb"], await lookup.service(session_of(request), name)
    (apply, text), spec = verbs[verb], copy.deepcopy(service.spec)
    findings = await update_findings(request, service, UpdateServiceRequest(spec=spec)) if apply(spec) else []
    await confirm_warnings(request, f"{verb.capitalize()} {name}?", verb.capitalize(), findings)
    await change(session_of(request), name, apply, warner(request))
    return await done(request, text)


@routes.post("/services/{name}/{verb:promote|abort}")
async def end_canary(request: web.Request) -> web.StreamResponse:
    """Promote or abort the canary that the page showed."""
    name, session = request.match_info["name"], session_of(request)
    service = await lookup.service(session, name)
    if not service.gate.stage:
        raise ClientError(f"the canary of {name} is over")
    if await field_of(request, "attempt") != str(service.gate.attempt):
        raise ClientError(f"nothing was changed: {name} has another canary by now")
    if request.match_info["verb"] == "promote":
        await session.control.PromoteUpdate(PromoteUpdateRequest(service_id=service.id))
        return await done(request, f"The update of {name} begins")
    update = UpdateServiceRequest(rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS)
    findings = await update_findings(request, service, update)
    await confirm(request, f"Remove the canary of {name}?", "Abort", findings, [_step_back(request, service)])
    await send_update(session, service, update, warner(request))
    return await done(request, f"{name} keeps its old version")


def _step_back(request: web.Request, service: Service) -> Step:
    """Return the plan of a rollback to the service's previous version."""
    networks = {id: network.spec.annotations.name for id, network in request.app[CLUSTER].tables.networks.items()}
    return plan_update(service, service.previous_spec, networks, len(find(request).cells))


@routes.post("/services/{name}/rollback")
async def rollback(request: web.Request) -> web.StreamResponse:
    """Roll back to a revision; 0 stands for the previous version."""
    name, number = request.match_info["name"], await field_of(request, "revision")
    if not number.isascii() or not number.isdigit():
        raise ClientError(f"invalid revision {number!r}: a number is needed")
    session = session_of(request)
    service = await lookup.service(session, name)
    back = UpdateServiceRequest.ROLLBACK_PREVIOUS
    update = UpdateServiceRequest(spec=service.spec, rollback=back, rollback_to=int(number))
    target = f"revision {number}" if int(number) else "its previous version"
    question, findings = f"Roll {name} back to {target}?", await update_findings(request, service, update)
    if int(number):
        # The page of revisions has shown the differences.
        await confirm_warnings(request, question, "Roll back", findings)
    else:
        await confirm(request, question, "Roll back", findings, [_step_back(request, service)])
    await send_update(session, service, update, warner(request))
    return await changed(request, name, f"{name} goes back to {target}", f"/services/{name}")


@routes.post("/services/{name}/resume")
async def resume(request: web.Request) -> web.StreamResponse:
    """Resume a paused update."""
    service = find(request)
    await session_of(request).control.ResumeUpdate(ResumeUpdateRequest(service_id=service.id))
    return await done(request, f"The update of {service.name} continues")


@routes.post("/services/{name}/remove")
async def remove(request: web.Request) -> web.StreamResponse:
    """Remove the service. The user must type its name."""
    name = request.match_info["name"]
    if await field_of(request, "name") != name:
        raise ClientError(f"nothing was removed: type {name} to remove it")
    control, service = session_of(request).control, await lookup.service(session_of(request), name)
    if _may_change(request, service):
        await confirm_warnings(
            request, f"Remove {name}?", "Remove", await check_removal(session_of(request), [service])
        )
    report(await control.RemoveService(RemoveServiceRequest(service_id=service.id)), warner(request))
    stack = service.spec.annotations.labels.get(STACK)
    return await done(request, f"{name} is removed", f"/stacks/{segment(stack)}" if stack else "/services")
