"""Stacks: the list, one stack as its Compose file, the plan of a change, the deploy, and earlier revisions.

A Compose file from a page must be self-contained: it cannot read files of this machine or variables of this process.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any

import grpc
from aiohttp import web

from flota.client.errors import ClientError
from flota.client.human import capital, natural, seconds_of
from flota.client.stacks import actions
from flota.client.stacks.git_sync import followed
from flota.client.stacks.inventory import find_revision, history, inventory
from flota.client.stacks.releases import decide, release_of
from flota.client.stacks.reporting import Options, Reporter
from flota.dashboard.actions import JOBS, Job, done, field_of, reason_of
from flota.dashboard.pages import CLUSTER, VIEWS, require, segment, session_of, show, visitor_of
from flota.dashboard.storage import following
from flota.dashboard.view_models import ServiceView
from flota.specs import stack_releases
from flota.specs.dashboard import host_of
from flota.specs.errors import BadValue
from flota.stacks.compose.files import without_files
from flota.stacks.compose.loading import Source, load
from flota.stacks.compose.writing import to_yaml
from flota.stacks.errors import ComposeError
from flota.stacks.model import Stack
from flota.stacks.plan import Plan
from flota.stacks.translation import exporting
from flota.stacks.translation.names import check_stack_name
from flota.stacks.translation.stack import translate
from flota.v1.control_pb2 import ListNetworksRequest

routes = web.RouteTableDef()

_NO_FILES = "a stack that is edited here has no files beside it (content: holds a text; flota stack deploy reads files)"
_FILE = "compose.yml"
EXAMPLE = """services:
  web:
    image: busybox:latest
    command: httpd -f -p 80
    ports: ["8080:80"]
    deploy:
      replicas: 3
"""


def grouped(services: list[ServiceView], followed_names: Iterable[str]) -> list[tuple[str, list[ServiceView]]]:
    """Services by their stacks. A followed stack has none until a commit has been deployed."""
    names = sorted({*followed_names, *(service.stack for service in services if service.stack)}, key=natural)
    return [(name, [service for service in services if service.stack == name]) for name in names]


@routes.get("/stacks")
async def stacks(request: web.Request) -> web.StreamResponse:
    """All stacks."""
    app = request.app

    async def make() -> Mapping[str, Any]:
        found = grouped(app[VIEWS].services(app[CLUSTER].tables), app[CLUSTER].storage.followed)
        return {
            "stacks": visitor_of(request).rights.own_first(found, lambda each: each[0]),
            "git": {name: following(one) for name, one in app[CLUSTER].storage.followed.items()},
        }

    return await show(request, "stacks.html", make)


@routes.get("/stacks/{name}")
async def stack(request: web.Request) -> web.StreamResponse:
    """One stack, how its last deploy from here goes, and its revisions."""
    app, name = request.app, request.match_info["name"]

    async def make() -> Mapping[str, Any]:
        job = app[JOBS].of(f"stack {name}")
        services = [each for each in app[VIEWS].services(app[CLUSTER].tables) if each.stack == name]
        from_git = (await followed(session_of(request))).get(name)
        if not services and job is None and from_git is None:
            raise web.HTTPNotFound(text=f"No stack is called {name}.")
        revisions = await history(session_of(request), name)
        return {
            "name": name,
            "services": services,
            "job": job,
            "release": stack_releases.shown(await release_of(session_of(request), name)),
            "route": host_of(app[CLUSTER].cluster),
            "git": from_git and following(from_git),
            "followed": from_git,
            "revisions": [
                {
                    "number": each.revision.revision,
                    "since": seconds_of(each.revision.deployed_at),
                    "by": each.revision.deployed_by,
                    "source": each.revision.source,
                    "summary": each.revision.summary,
                    "outcome": each.outcome,
                    "warnings": list(each.revision.warnings),
                }
                for each in revisions
            ],
        }

    return await show(request, "stack.html", make)


# --- editing ----------------------------------------------------------------------------------------------------------


@dataclass
class Draft:
    """A Compose file that is being edited, and its error."""

    name: str
    text: str
    prune: bool = True
    # A new stack, whose name can still be changed.
    new: bool = False
    error: str = ""
    line: int = 0
    warnings: tuple[str, ...] = ()
    plan: Plan | None = None

    @property
    def summary(self) -> str:
        """2 to create, 1 to change"""
        counts = Counter(step.action for step in self.plan.changes) if self.plan is not None else Counter[Any]()
        words = (("create", "to create"), ("change", "to change"), ("remove", "to remove"), ("refuse", "refused"))
        return ", ".join(f"{counts[action]} {word}" for action, word in words if counts[action])


def _require_stack(request: web.Request, name: str) -> None:
    require(request, visitor_of(request).rights.change(name), f"change the stack {name}")


async def _page(request: web.Request, draft: Draft) -> web.StreamResponse:
    async def make() -> Mapping[str, Any]:
        return {"draft": draft, "followed": request.app[CLUSTER].storage.followed.get(draft.name)}

    return await show(request, "edit.html", make, live=False)


@routes.get("/new-stack")
async def new(request: web.Request) -> web.StreamResponse:
    """Create a stack."""
    rights = visitor_of(request).rights
    require(request, rights.operate, "deploy a stack")
    return await _page(request, Draft(request.query.get("name", ""), EXAMPLE, new=True))


@routes.get("/stacks/{name}/edit")
async def edit(request: web.Request) -> web.StreamResponse:
    """Edit the Compose file of an existing stack."""
    name, session = request.match_info["name"], session_of(request)
    _require_stack(request, name)
    there = await inventory(session, name)
    if not there.services:
        raise web.HTTPNotFound(text=f"No stack is called {name}.")
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    specs = [service.spec for service in there.services.values()]
    made = exporting.export(name, specs, {network.id: network for network in networks}, there.configs)
    return await _page(request, Draft(name, to_yaml(made.tree), warnings=tuple(made.warnings)))


def read(name: str, text: str) -> Stack:
    """The stack that a text describes. Raises ComposeError, BadValue."""
    check_stack_name(name)
    with without_files(_NO_FILES):
        return translate(load([Source(_FILE, text)], "/", {}, name=name), name)


async def _draft(request: web.Request) -> tuple[Draft, Stack | None]:
    """The draft in the form, with the parsed stack or its error."""
    name, text = await field_of(request, "name"), str((await request.post()).get("text", "")).replace("\r\n", "\n")
    draft = Draft(name, text, bool(await field_of(request, "prune")), bool(await field_of(request, "new")))
    if not (rights := visitor_of(request).rights).change(name):
        draft.error = f"You are {rights}, and may not change the stack {name}."
        return draft, None
    try:
        return draft, await asyncio.to_thread(read, name, text)
    except ComposeError as error:
        draft.error, draft.line = str(error), getattr(error, "line", 0) or 0
    except BadValue as error:
        draft.error = error.of("name")
    return draft, None


@routes.post("/plan")
async def plan(request: web.Request) -> web.StreamResponse:
    """Show what a deploy would change, without changing anything."""
    draft, found = await _draft(request)
    if found is not None:
        await _add_plan(request, draft, found)
    return await _page(request, draft)


async def _add_plan(request: web.Request, draft: Draft, found: Stack) -> None:
    """Or its error: a redirect would lose the file."""
    try:
        draft.plan, warnings = await actions.plan(session_of(request), found, Options(prune=draft.prune))
    except (ClientError, grpc.aio.AioRpcError) as error:
        draft.error = capital(reason_of(request, error))
    else:
        draft.warnings = (*found.warnings, *warnings)


class _JobReporter(Reporter):
    """Writes the progress of a run to the stack's page."""

    def __init__(self, job: Job, touch: Callable[[], None]) -> None:
        super().__init__()
        self._job, self._touch = job, touch

    def say(self, text: str) -> None:
        self._job.say(text)
        self._touch()

    def warn(self, text: str) -> None:
        self._job.warn(text)
        self._touch()


def _start(request: web.Request, name: str, work: Callable[[Reporter], Awaitable[None]]) -> None:
    """Run `work` in the background, in place of the stack's current job; the stack's page shows its progress."""
    _require_stack(request, name)
    touch = request.app[CLUSTER].touch
    request.app[JOBS].start(f"stack {name}", lambda job: work(_JobReporter(job, touch)), touch)


@routes.post("/deploy")
async def deploy(request: web.Request) -> web.StreamResponse:
    """Deploy the plan that the page has shown; if the plan is another one by now, show that instead."""
    draft, found = await _draft(request)
    if found is None:
        return await _page(request, draft)
    session, shown = session_of(request), await field_of(request, "plan")
    if shown:
        await _add_plan(request, draft, found)
        if draft.plan is None or draft.plan.digest != shown:
            draft.warnings = ("Nothing was deployed: the plan has changed since it was shown.", *draft.warnings)
            return await _page(request, draft)
    options = Options(prune=draft.prune, source="dashboard", plan_digest=shown)
    _start(request, found.name, lambda reporter: actions.deploy(session, found, options, reporter))
    return await done(request, f"Stack {found.name} is being deployed", f"/stacks/{found.name}")


@routes.post("/stacks/{name}/rollback")
async def rollback(request: web.Request) -> web.StreamResponse:
    """Roll back to a revision."""
    name, number = request.match_info["name"], await field_of(request, "revision")
    if not number.isascii() or not number.isdigit():
        raise ClientError(f"invalid revision {number!r}: a number is needed")
    session = session_of(request)
    chosen = find_revision(await history(session, name), name, int(number))
    _start(request, name, lambda reporter: actions.roll_back(session, name, chosen, reporter=reporter))
    return await done(request, f"Stack {name} goes back to revision {number}", f"/stacks/{segment(name)}")


@routes.post("/stacks/{name}/promote")
@routes.post("/stacks/{name}/abort")
async def decide_release(request: web.Request) -> web.StreamResponse:
    """Promote or abort the stack's release."""
    name, session, aborts = request.match_info["name"], session_of(request), request.path.endswith("/abort")
    _start(request, name, lambda reporter: decide(session, name, reporter, aborts=aborts))
    text = f"The release of stack {name} is being {'aborted' if aborts else 'promoted'}"
    return await done(request, text, f"/stacks/{segment(name)}")


@routes.post("/stacks/{name}/remove")
async def remove(request: web.Request) -> web.StreamResponse:
    """Remove the stack. The user must type its name."""
    name = request.match_info["name"]
    if await field_of(request, "name") != name:
        raise ClientError(f"nothing was removed: type {name} to remove it")
    session = session_of(request)

    async def work(reporter: Reporter) -> None:
        for failure in await actions.remove(session, name, reporter=reporter) or ():
            reporter.warn(failure)

    _start(request, name, work)
    return await done(request, f"Stack {name} is being removed", "/stacks")
