"""The stack editor: edit the Compose file, preview the changes, and deploy.

The editor never reads this machine's files or this process's environment (flota/stacks/editing.py). The user may type
the values of variables. They stay in the browser's session, and no page of the editor shows them.
"""

import asyncio
import copy
import hashlib
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import grpc
from aiohttp import web

from flota.client.errors import ClientError
from flota.client.stacks import actions
from flota.client.stacks.git_sync import followed
from flota.client.stacks.inventory import inventory
from flota.client.stacks.reporting import Options
from flota.client.text.formatting import capital
from flota.dashboard.page_wording import for_page
from flota.dashboard.rendering.actions import SECRET_FIELD, done, field_of, reason_of
from flota.dashboard.rendering.pages import browser_session_of, require, session_of, show
from flota.dashboard.stacks.masking import masked_steps, masker, message_masker
from flota.dashboard.stacks.stacks import require_stack, start_job
from flota.specs.errors import BadValue
from flota.specs.findings import Finding
from flota.specs.messages.diagnostics import diagnostic_of
from flota.specs.syntax.units import format_size
from flota.stacks import unnamed
from flota.stacks.compose.writing import to_yaml
from flota.stacks.difference import by_names, changed_fields, differing_fields
from flota.stacks.editing import Deployed, read_edited, variables_of, written_image
from flota.stacks.errors import ComposeError
from flota.stacks.last_deploys import named_by
from flota.stacks.model import MAX_SOURCE_BYTES, Stack, StackState
from flota.stacks.plan import DeployPlan
from flota.stacks.records import CONVERGED, unpack
from flota.stacks.translation import exporting
from flota.stacks.translation.names import check_stack_name
from flota.v1.control_pb2 import ListNetworksRequest
from flota.v1.following_pb2 import FollowedStack
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.stack_pb2 import GetStackRequest, StackRevision

routes = web.RouteTableDef()

EXAMPLE = """services:
  web:
    image: busybox:latest
    command: httpd -f -p 80
    ports: ["8080:80"]
    deploy:
      replicas: 3
"""
_OUTDATED = "The stack was deployed again after you opened the editor. A deploy of this text undoes those changes."
_FORGOTTEN = "the dashboard no longer has the values that you have typed: enter the variables again"
# The limit for the names and values of an editor's variables together, in characters.
_MAX_VARIABLES = 512 << 10
_TOO_LARGE = f"the variables may have {format_size(_MAX_VARIABLES)} in all: enter the new values again"
_NOT_STORED = f"This text will not be stored: it exceeds {format_size(MAX_SOURCE_BYTES)}, or could reveal a secret."


@dataclass
class Draft:
    """A Compose file that is being edited, and its error."""

    name: str
    text: str
    prune: bool = False
    # A new stack, whose name can still be changed.
    new: bool = False
    error: str = ""
    line: int = 0
    warnings: list[str] = field(default_factory=list)
    plan: DeployPlan | None = None
    # A notice that says where the initial text comes from.
    origin: str = ""
    # The stack's stored Compose file; empty if there is none.
    stored: str = ""
    followed: FollowedStack | None = None
    # The `_version` of the stack when the editor was opened, and now.
    opened: str = ""
    current: str = ""
    # Whether a deploy stores the text.
    is_storable: bool = True
    # The variables of the text, and the values that the user has typed for them.
    variables: list[str] = field(default_factory=list)
    values: dict[str, str] = field(default_factory=dict, repr=False)
    # The id under which the browser's session keeps `values`.
    values_id: str = ""

    @property
    def digest(self) -> str:
        """A digest of the plan and of the stored file it replaces.

        The plan alone would not detect that another user has changed only the file's comments.
        """
        assert self.plan is not None
        return hashlib.sha256(f"{self.plan.digest} {self.current}".encode()).hexdigest()

    @property
    def summary(self) -> str:
        """The plan's totals, such as "2 to create, 1 to change"."""
        counts = Counter(step.action for step in self.plan.changes) if self.plan is not None else Counter[Any]()
        words = (("create", "to create"), ("change", "to change"), ("remove", "to remove"), ("refuse", "refused"))
        return ", ".join(f"{counts[action]} {word}" for action, word in words if counts[action])

    @property
    def removed(self) -> str:
        """The objects that the plan removes, such as "service shop_db, network shop_back"."""
        steps = self.plan.changes if self.plan is not None else ()
        return ", ".join(f"{step.kind} {step.name}" for step in steps if step.action == "remove")


async def _page(request: web.Request, draft: Draft) -> web.StreamResponse:
    async def make() -> Mapping[str, Any]:
        mask, mask_message = masker(draft.values), message_masker(draft.values)
        return {
            "draft": draft,
            "error": mask_message(draft.error),
            "warnings": [Finding.of(warning).edited(mask_message) for warning in draft.warnings],
            "steps": masked_steps(draft.plan.steps, mask, hides_former=True) if draft.plan else (),
            "deployed_variables": await asyncio.to_thread(variables_of, draft.stored),
            "kept": browser_session_of(request).keep_variables(draft.values, draft.values_id) if draft.values else "",
        }

    return await show(request, "edit.html", make, live=False)


async def _deployed(request: web.Request, name: str) -> tuple[Deployed, str]:
    """Return the deployed state of a stack, and the outcome of its newest revision."""
    session = session_of(request)
    existing = await inventory(session, name)
    answer = await session.control.GetStack(GetStackRequest(name=name, with_revisions=True, with_source=True))
    if not (existing.services or answer.revisions):
        return Deployed(), ""
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    existing.all_networks = {network.id: network for network in networks}
    if not answer.revisions:
        return Deployed(existing=existing), ""
    newest = answer.revisions[0]
    return Deployed(newest.compose, unpack(newest.content) or StackRevision(), existing), newest.outcome


def _version(deployed: Deployed) -> str:
    """Hash the revision number and the file's text. The number alone stays the same if only comments change."""
    return hashlib.sha256(f"{deployed.revision.revision} {deployed.source.text}".encode()).hexdigest()


@routes.get("/new-stack")
async def new(request: web.Request) -> web.StreamResponse:
    """Open the editor for a new stack."""
    require(request, browser_session_of(request).rights.operate, "deploy a stack")
    return await _page(request, Draft(request.query.get("name", ""), EXAMPLE, new=True))


@routes.get("/stacks/{name}/edit")
async def edit(request: web.Request) -> web.StreamResponse:
    """Open the editor on the stack's stored file. If there is none, or with `export`, export the running services."""
    draft = Draft(request.match_info["name"], "")
    require_stack(request, draft.name)
    draft.followed = (await followed(session_of(request))).get(draft.name)
    if draft.followed is not None:
        return await _page(request, draft)
    deployed, outcome = await _deployed(request, draft.name)
    if not (deployed.existing.services or deployed.revision.revision):
        raise web.HTTPNotFound(text=f"No stack is called {draft.name}.")
    revision, draft.opened = deployed.revision, _version(deployed)
    if not deployed.source.text or "export" in request.query:
        draft.text, draft.warnings = await asyncio.to_thread(_export, draft.name, deployed.existing)
        effect = "Deploying it replaces the stored file." if deployed.source.text else "No file is stored for it."
        draft.origin = f"This is an export of the running stack. {effect}"
        return await _page(request, draft)
    draft.text = draft.stored = deployed.source.text
    draft.origin = f"This is the file of revision {revision.revision}, deployed by {revision.deployed_by}."
    if outcome not in ("", CONVERGED):
        draft.warnings.append(f"Revision {revision.revision} did not converge: {outcome}")
    if changed := await asyncio.to_thread(_changed_since, deployed):
        draft.warnings.append(f"What runs differs from this file in {', '.join(changed)}. A deploy undoes that.")
    draft.variables = await asyncio.to_thread(variables_of, draft.text)
    await _read(draft, deployed)
    return await _page(request, draft)


def _export(name: str, existing: StackState) -> tuple[str, list[str]]:
    specs = [copy.deepcopy(service.spec) for service in existing.services.values()]
    for spec in specs:
        if (image := written_image(spec)) != spec.task.container.image:
            spec.task.container.image = image
            del spec.task.placement.platforms[:]
    made = exporting.export(name, specs, existing.all_networks, existing.configs)
    return to_yaml(made.tree), made.warnings


def _changed_since(deployed: Deployed) -> list[str]:
    """Return the names of the revision's services with a later change that a deploy of its file would undo."""
    names = {id: network.spec.annotations.name for id, network in deployed.existing.all_networks.items()}
    running = {name: by_names(service.spec, names) for name, service in deployed.existing.services.items()}
    return [
        name
        for spec in deployed.revision.services
        if (name := spec.annotations.name) not in running
        or _is_undone(running[name], spec, named_by(deployed.revision, spec))
    ]


def _is_undone(running: ServiceSpec, declared: ServiceSpec, named: set[str]) -> bool:
    wanted = copy.deepcopy(declared)
    unnamed.keep(wanted, running, unnamed.entries_of(running) - named)
    # The editor keeps the digest that a webhook or a followed tag has brought.
    compare = changed_fields if written_image(running) == written_image(declared) else differing_fields
    return bool(compare(running, wanted))


async def _read(draft: Draft, deployed: Deployed) -> Stack | None:
    """Parse the draft into a stack. On an error, record it in the draft and return None."""
    values = {name: draft.values[name] for name in draft.variables if name in draft.values}
    try:
        return await asyncio.to_thread(_masked_stack, draft.name, draft.text, deployed, values)
    except ComposeError as error:
        draft.error, draft.line = for_page(diagnostic_of(error)), error.line
    except BadValue as error:
        draft.error = str(error.of("name"))
    return None


def _masked_stack(name: str, text: str, deployed: Deployed, values: Mapping[str, str]) -> Stack:
    """Like `read_edited`. The warnings quote no value, because the stack's history stores them."""
    stack, mask = read_edited(name, text, deployed, values), message_masker(values)
    stack.warnings = [Finding.of(warning).edited(mask) for warning in stack.warnings]
    stack.unapplied = {key: mask(reason) for key, reason in stack.unapplied.items()}
    return stack


async def _take_values(request: web.Request, draft: Draft) -> None:
    """Give the draft its variables and their values. A blank field keeps an earlier value, or else sets none.

    Raises ClientError if values are lost or too large, because a default must not take their place.
    """
    form = await request.post()
    id = await field_of(request, "kept")
    earlier = browser_session_of(request).variables.pop(id, {})
    draft.values_id = id if earlier else ""
    draft.variables = await asyncio.to_thread(variables_of, draft.text)
    # Also keep the values of variables that the text lacks now: a syntax error hides some of them.
    draft.values = {name: value for name, value in earlier.items() if f"unset_{name}" not in form}
    values = dict(draft.values)
    for key, typed in form.items():
        if key.startswith(SECRET_FIELD) and isinstance(typed, str) and typed:
            values[key.removeprefix(SECRET_FIELD)] = typed
    if sum(len(name) + len(value) for name, value in values.items()) > _MAX_VARIABLES:
        raise ClientError(_TOO_LARGE)
    draft.values = values
    if id and not earlier:
        raise ClientError(_FORGOTTEN)


async def _planned(request: web.Request, *, is_attempt: bool = False) -> tuple[Draft, Stack | None]:
    """Plan the submitted draft. Errors are recorded in the draft, not raised, since a redirect would lose the text."""
    name, text = await field_of(request, "name"), str((await request.post()).get("text", "")).replace("\r\n", "\n")
    draft = Draft(name, text, bool(await field_of(request, "prune")), bool(await field_of(request, "new")))
    draft.opened = await field_of(request, "opened")
    session, rights, stack = session_of(request), browser_session_of(request).rights, None
    try:
        await _take_values(request, draft)
        if not rights.change(name):
            raise ClientError(f"you are {rights}, and may not change the stack {name}.")
        check_stack_name(name)
        if name in await followed(session):
            raise ClientError(f"stack {name} follows a repository: change its file there")
        deployed, _ = await _deployed(request, name)
        draft.stored, draft.current = deployed.source.text, _version(deployed)
        if (stack := await _read(draft, deployed)) is not None:
            stack.requires_sources = True
            options = Options(draft.prune, inherits_logins=True)
            draft.plan, draft.warnings = await actions.plan(session, stack, options, is_attempt=is_attempt)
            if draft.new and deployed.existing:
                draft.warnings.insert(0, f"A stack called {name} exists already: this file replaces its file.")
            elif draft.opened not in ("", draft.current):
                draft.warnings.insert(0, _OUTDATED)
            draft.is_storable = stack.source is not None
            if not draft.is_storable:
                draft.warnings.append(_NOT_STORED)
    except BadValue as error:
        draft.error = str(error.of("name"))
    except (ClientError, grpc.aio.AioRpcError) as error:
        draft.error = capital(reason_of(request, error))
    return draft, stack


@routes.post("/plan")
async def plan(request: web.Request) -> web.StreamResponse:
    """Show what a deploy would change, without changing anything."""
    draft, _ = await _planned(request)
    return await _page(request, draft)


@routes.post("/deploy")
async def deploy(request: web.Request) -> web.StreamResponse:
    """Deploy if the user has seen this plan, or if the plan only creates objects. Otherwise show the plan."""
    draft, stack = await _planned(request, is_attempt=True)
    if stack is None or draft.plan is None:
        return await _page(request, draft)
    shown, why = await field_of(request, "plan"), ""
    if shown and shown != draft.digest:
        why = "the plan has changed since it was shown"
    elif not shown and any(step.action != "create" for step in draft.plan.changes):
        why = "read the plan first"
    elif await field_of(request, "removes") != draft.removed:
        why = "confirm what the plan removes"
    if why:
        draft.warnings.insert(0, f"Nothing was deployed: {why}.")
        return await _page(request, draft)
    session = session_of(request)
    options = Options(
        draft.prune,
        source="dashboard",
        plan_digest=draft.plan.digest,
        inherits_logins=True,
        accepts_present_images=True,
    )
    mask = message_masker(draft.values)
    start_job(request, stack.name, lambda reporter: actions.deploy(session, stack, options, reporter), mask)
    return await done(request, f"Stack {stack.name} is being deployed", f"/stacks/{stack.name}")
