"""Nodes: the list, one node, and actions: drain, label, promote, add, remove."""

from collections.abc import Callable, Mapping
from typing import Any

from aiohttp import web

from flota.client import lookup
from flota.client.errors import ClientError
from flota.client.nodes import change, check, role_findings
from flota.client.nodes import remove as remove_node
from flota.dashboard.rendering.actions import done, field_of, warner
from flota.dashboard.rendering.charts import charts
from flota.dashboard.rendering.listing import Listing, Status
from flota.dashboard.rendering.pages import CLUSTER, FIGURES, VIEWS, session_of, show
from flota.dashboard.rendering.problems import problems_of
from flota.dashboard.rendering.questions import confirm, confirm_warnings
from flota.dashboard.services.services import task_listing, unreachable_waits
from flota.dashboard.state.periods import period_of
from flota.dashboard.state.view_models import NodeView
from flota.specs.errors import BadValue
from flota.specs.findings import Finding
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.syntax.pairs import key_value
from flota.v1.control_pb2 import GetJoinTokensRequest
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability, NodeRole

routes = web.RouteTableDef()

_AVAILABILITIES = {"active": "takes tasks again", "pause": "takes no new tasks", "drain": "is drained"}


def find(request: web.Request) -> NodeView:
    """The node in the URL. Raises HTTPNotFound."""
    wanted = request.match_info["name"]
    tables = request.app[CLUSTER].tables
    request.app[VIEWS].services(tables)
    for node in request.app[VIEWS].nodes(tables):
        if wanted in (node.id, node.name):
            return node
    raise web.HTTPNotFound(text=f"No node is called {wanted}.")


@routes.get("/nodes")
async def nodes(request: web.Request) -> web.StreamResponse:
    """All nodes."""
    app = request.app

    async def make() -> Mapping[str, Any]:
        app[VIEWS].services(app[CLUSTER].tables)
        listing = Listing(
            request.query,
            app[VIEWS].nodes(app[CLUSTER].tables),
            {
                "Name": lambda node: node.name,
                "State": lambda node: Status(node.tone, node.words),
                "Role": lambda node: f"leader {node.role}" if node.leader else node.role,
                "Tasks": lambda node: len(node.cells),
                "CPU": lambda node: node.cpu or 0,
                "Memory": lambda node: node.memory or 0,
                "Disk": lambda node: node.disk or 0,
                "Labels": lambda node: " ".join(map("=".join, node.labels)),
                "Address": lambda node: node.address,
            },
        )
        return {"listing": listing}

    return await show(request, "nodes.html", make)


@routes.get("/nodes/{name}")
async def node(request: web.Request) -> web.StreamResponse:
    """Render the page of a node."""
    app = request.app

    async def make() -> Mapping[str, Any]:
        period = period_of(request.query)
        found = find(request)
        used = {cell.id: app[FIGURES].now([cell.id]) for cell in found.cells}
        return {
            "node": found,
            "problems": problems_of(request, "node", found.name),
            "listing": task_listing(request, found.cells, used, {}),
            "used": used,
            "charts": charts(app[FIGURES].points(found.id, period), period),
            "period": period,
            "status": app[CLUSTER].tables.nodes[found.id].status.message,
            "waits": await unreachable_waits(request, found.cells),
        }

    return await show(request, "node.html", make)


async def _findings(request: web.Request, node_id: str, apply: Callable[[NodeSpec], None]) -> list[Finding]:
    """Return the findings of a change to the node's spec, and change nothing."""
    spec = (await lookup.node(session_of(request), node_id)).spec
    apply(spec)
    return await check(session_of(request), node_id, spec)


@routes.post("/nodes/{name}/availability")
async def availability(request: web.Request) -> web.StreamResponse:
    """Change the availability. A drain needs a confirmation."""
    wanted = await field_of(request, "availability")
    if wanted not in _AVAILABILITIES:
        raise ClientError(f"invalid availability {wanted!r}: active, pause or drain is needed")
    found = find(request)

    def apply(spec: NodeSpec) -> None:
        spec.availability = NodeAvailability.Value(f"NODE_AVAILABILITY_{wanted.upper()}")

    if wanted == "drain":
        await confirm(
            request, f"Move all tasks away from {found.name}?", "Drain", await _findings(request, found.id, apply)
        )
    await change(session_of(request), found.id, apply, warner(request))
    return await done(request, f"{found.name} {_AVAILABILITIES[wanted]}")


@routes.post("/nodes/{name}/role")
async def role(request: web.Request) -> web.StreamResponse:
    """Change the role to manager or worker, also of the nodes whose IDs are in the field `others`."""
    wanted = await field_of(request, "role")
    if wanted not in ("manager", "worker"):
        raise ClientError(f"invalid role {wanted!r}: manager or worker is needed")
    ids, nodes = [find(request).id, *(await field_of(request, "others")).split()], request.app[CLUSTER].tables.nodes
    if unknown := set(ids) - nodes.keys():
        raise ClientError(f"no such node: {min(unknown)}")
    names = " and ".join(node_name(nodes[id]) for id in ids)

    def apply(spec: NodeSpec) -> None:
        spec.desired_role = NodeRole.Value(f"NODE_ROLE_{wanted.upper()}")

    findings = [finding for id in ids for finding in await _findings(request, id, apply)]
    if wanted == "manager":
        question = f"Make {names} {'managers' if ids[1:] else 'a manager'}? A manager has all of the swarm's secrets."
        await confirm(request, question, "Promote", findings + role_findings(nodes.values(), promoted=ids))
    else:
        await confirm(
            request, f"Make {names} a worker?", "Demote", findings + role_findings(nodes.values(), demoted=ids)
        )
    for id in ids:
        await change(session_of(request), id, apply, warner(request))
    return await done(request, f"{names} become {wanted}s" if ids[1:] else f"{names} becomes a {wanted}")


@routes.post("/nodes/{name}/label")
async def label(request: web.Request) -> web.StreamResponse:
    """Add, change or remove a label."""
    found, gone, text = find(request), await field_of(request, "remove"), await field_of(request, "label")
    try:
        key, value = (gone, "") if gone else key_value(text)
    except BadValue as error:
        raise ClientError(error.of("label")) from None

    def apply(spec: NodeSpec) -> None:
        if gone:
            spec.annotations.labels.pop(gone, None)
        else:
            spec.annotations.labels[key] = value

    findings = await _findings(request, found.id, apply)
    if gone:
        await confirm(request, f"Remove the label {key} from {found.name}?", "Remove the label", findings)
    else:
        await confirm_warnings(request, f"Give {found.name} the label {text}?", "Set the label", findings)
    await change(session_of(request), found.id, apply, warner(request))
    return await done(request, f"{found.name} has {'no label' if gone else 'the label'} {key}")


@routes.post("/nodes/{name}/remove")
async def remove(request: web.Request) -> web.StreamResponse:
    """Remove a node from the cluster. The node must be down."""
    found = find(request)
    findings = await check(session_of(request), found.id, None)
    await confirm(request, f"Remove {found.name} from the cluster?", "Remove", findings)
    await remove_node(session_of(request), found.id, warn=warner(request))
    return await done(request, f"{found.name} is removed", "/nodes")


@routes.post("/nodes")
async def join(request: web.Request) -> web.StreamResponse:
    """Show the join command. It contains the join token, so it is sent only on an explicit request."""
    wanted = "manager" if await field_of(request, "role") == "manager" else "worker"
    answer = await session_of(request).control.GetJoinTokens(GetJoinTokensRequest())
    if not answer.addresses:
        raise ClientError("no manager of this swarm has told where it can be reached")
    token = answer.tokens.manager if wanted == "manager" else answer.tokens.worker

    async def make() -> Mapping[str, Any]:
        return {"role": wanted, "command": f"flota swarm join --token {shell_words(token, answer.addresses[0])}"}

    return await show(request, "join.html", make)
