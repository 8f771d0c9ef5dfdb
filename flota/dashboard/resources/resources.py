"""Secrets, configs and networks, and what uses them. Contents of secrets are never read."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from aiohttp import web

from flota.client.text.formatting import natural, seconds_of
from flota.dashboard.rendering.listing import Listing
from flota.dashboard.rendering.pages import CLUSTER, browser_session_of, session_of, show
from flota.dashboard.rendering.problems import problems_of
from flota.dashboard.rendering.uses import Uses, UsesById
from flota.dashboard.state.cluster import Watched
from flota.specs import versions
from flota.specs.access.ownership import BACKUP_SECRET, SHARED
from flota.specs.routing.reverse_proxy import CERTIFICATE, PAGE, PURPOSE, USERS
from flota.specs.stacks.stack_records import is_record
from flota.specs.syntax.traefik import sections, traefik_labels
from flota.stacks.translation.names import NAMESPACE
from flota.v1.control_pb2 import GetConfigRequest, ListUsesResponse
from flota.v1.objects_pb2 import Network, Service

routes = web.RouteTableDef()

KINDS = ("networks", "secrets", "configs")


class Resource(NamedTuple):
    """One table row: a network, secret or config."""

    name: str
    stack: str
    note: str
    since: float
    # None if the leader has not answered.
    uses: Sequence[ListUsesResponse.Use] | None
    id: str
    # The services that a rotation updates.
    users: Sequence[str] = ()
    # For a secret or config: why it cannot be rotated here; empty if it can.
    fixed_by: str = ""
    can_remove: bool = False
    # Whether only admins may change the object.
    is_reserved: bool = False
    # What uses the object because of its label, without naming it.
    implicit_user: str = ""


@routes.get("/resources")
async def first(request: web.Request) -> web.StreamResponse:
    """Redirect to the first tab."""
    raise web.HTTPSeeOther(f"/resources/{KINDS[0]}")


@routes.get("/resources/{kind:networks|secrets|configs}")
async def resources(request: web.Request) -> web.StreamResponse:
    """List the networks, secrets or configs, and what uses each. `show` is the id of a config to display."""
    kind, cluster = request.match_info["kind"], request.app[CLUSTER]
    uses = Uses(request, kind)
    content = await _content(request) if kind == "configs" else None

    async def make() -> Mapping[str, Any]:
        rows = resource_rows(kind, cluster, await uses.of([obj.id for obj in _objects(kind, cluster)]))
        listing = Listing(
            request.query,
            browser_session_of(request).rights.own_first(rows, lambda row: row.stack),
            {
                "Name": lambda row: row.name,
                "Used by": lambda row: " ".join(f"{use.kind} {use.name}" for use in row.uses or ()),
                "Stack": lambda row: row.stack,
                "Details": lambda row: row.note,
                "Created": lambda row: row.since,
            },
        )
        problems = problems_of(request, kind.removesuffix("s"))
        return {"kind": kind, "kinds": tabs(cluster), "listing": listing, "problems": problems, "content": content}

    return await show(request, "resources.html", make)


class Content(NamedTuple):
    """A config's content. `text` is None for binary data."""

    name: str
    size: int
    text: str | None


async def _content(request: web.Request) -> Content | None:
    """Read the requested config with the user's rights. Raises HTTPNotFound, AioRpcError."""
    if not (id := request.query.get("show")):
        return None
    if id not in (config.id for config in _objects("configs", request.app[CLUSTER])):
        raise web.HTTPNotFound(text="There is no such config.")
    spec = (await session_of(request).control.GetConfig(GetConfigRequest(config_id=id))).config.spec
    text = None if b"\0" in spec.data else spec.data.decode(errors="replace")
    return Content(spec.annotations.name, len(spec.data), text)


def _objects(kind: str, cluster: Watched) -> list[Any]:
    return [obj for obj in getattr(cluster.tables, kind).values() if kind != "configs" or not is_record(obj)]


def tabs(cluster: Watched) -> list[tuple[str, int]]:
    """Return each tab's name and object count. Volume copies are not counted."""
    names = (volume.name for node in cluster.tables.nodes.values() for volume in node.description.volumes)
    lost = sum(home.node_id not in cluster.tables.nodes for home in cluster.storage.homes)
    return [
        *((kind, len(_objects(kind, cluster))) for kind in KINDS),
        ("volumes", sum(not name.endswith(".copy") for name in names) + lost),
        ("backups", len(cluster.storage.backups)),
    ]


def _services_to_rotate(services: Iterable[Service], kind: str) -> defaultdict[str, list[str]]:
    """Map each secret or config to the services whose current spec names it.

    Objects are keyed by id. Those that routes refer to are keyed by name.
    """
    users: defaultdict[str, list[str]] = defaultdict(list)
    for service in services:
        container, routes = service.spec.task.container, service.spec.routes
        keys = {
            "secrets": [each.secret_id for each in container.secrets] + [each.users_secret for each in routes],
            "configs": [each.config_id for each in container.configs] + [each.error_page for each in routes],
        }[kind]
        for key in dict.fromkeys(keys):
            users[key].append(service.spec.annotations.name)
    return users


def resource_rows(kind: str, cluster: Watched, uses: UsesById) -> list[Resource]:
    """Return the rows of one kind, sorted by name."""
    if kind == "networks":
        rows = [_row(network, uses)._replace(note=_network_details(network)) for network in _objects(kind, cluster)]
    else:
        rows = _files(kind, cluster, uses)
    return sorted(rows, key=lambda row: natural(row.name))


def _network_details(network: Network) -> str:
    spec = network.spec
    flags = {"ingress": spec.ingress, "internal": spec.internal, "encrypted": "encrypted" in spec.driver.options}
    return " · ".join([*(pool.subnet for pool in network.ipam), *(name for name, is_set in flags.items() if is_set)])


def _row(obj: Any, uses: UsesById) -> Resource:
    annotations = obj.spec.annotations
    stack = annotations.labels.get(NAMESPACE, "")
    return Resource(annotations.name, stack, "", seconds_of(obj.meta.created_at), uses.get(obj.id), obj.id)


def _files(kind: str, cluster: Watched, uses: UsesById) -> list[Resource]:
    """Return the rows for secrets or configs."""
    files = _objects(kind, cluster)
    users = _services_to_rotate(cluster.tables.services.values(), kind)
    named = _named_in_labels(cluster) if kind == "secrets" else {}
    rows = {}
    for file in files:
        row = _row(file, uses)
        rows[file.id] = row._replace(users=sorted({*users[row.id], *users[row.name]}))
    # Only the current version of an object can be rotated. Where none was activated, that is the newest version in use,
    # or the newest version if none is in use.
    ranked = sorted(files, key=lambda one: (bool(rows[one.id].users), versions.number_of(one)))
    current = {(rows[one.id].stack, versions.name_of(one)): rows[one.id] for one in ranked}
    for one in versions.without_replaced(each for each in files if versions.is_activated([each])):
        name = versions.name_of(one)
        current[versions.owner_of(one), name] = rows[versions.current(versions.family(name, files) or [one]).id]
    found = []
    for one in files:
        row, labels = rows[one.id], one.spec.annotations.labels
        is_managers = labels.get(PURPOSE, USERS) not in (USERS, PAGE) or BACKUP_SECRET in labels
        other_use = "used by the managers or the reverse proxy" if is_managers else named.get(row.name, "")
        successor = current[row.stack, versions.name_of(one)]
        replaced = f"replaced by {successor.name}" if successor is not row and not row.users else ""
        is_user_list = not is_managers and labels.get(PURPOSE) == USERS
        if is_user_list:
            # The leader reports which version a Traefik label uses.
            other_use = ""
        following = {"followed stack", "service"} if is_user_list else {"followed stack"}
        found.append(
            row._replace(
                note=other_use or replaced,
                fixed_by=other_use or replaced or _use_beyond_rotation(row, following),
                can_remove=not (other_use or row.users or row.uses),
                is_reserved=is_managers or SHARED in labels,
                implicit_user="the reverse proxy" if labels.get(PURPOSE) == CERTIFICATE and successor is row else "",
            )
        )
    return found


def _use_beyond_rotation(row: Resource, following: set[str]) -> str:
    """Describe a user of the object that a rotation would not reach. The kinds in `following` need no update."""
    for use in row.uses or ():
        if use.kind not in following and (use.kind != "service" or use.name not in row.users):
            return f"used by {use.kind} {use.name}".strip()
    return ""


def _named_in_labels(cluster: Watched) -> dict[str, str]:
    """Describe the secrets that Traefik labels name."""
    named = {}
    for service in cluster.tables.services.values():
        annotations = service.spec.annotations
        for options in sections(traefik_labels(service.spec), "http", "middlewares").values():
            if name := options.get("basicauth.usersfile", "").rpartition("/")[2]:
                for one in (name, f"{annotations.labels.get(NAMESPACE, '')}_{name}"):
                    named[one] = f"named in a label of {annotations.name}"
    return named
