"""Secrets, configs and networks, and the services that use them. Contents of secrets are never read."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from aiohttp import web

from flota.client.human import natural, seconds_of
from flota.dashboard.cluster import Tables, Watched
from flota.dashboard.pages import CLUSTER, show
from flota.specs.ownership import BACKUP_SECRET, SHARED
from flota.stacks.translation.names import NAMESPACE
from flota.v1.front_door import PAGE, PURPOSE, USERS
from flota.v1.objects_pb2 import Service
from flota.v1.stack_records import is_record
from flota.v1.types_pb2 import Mount, PortConfig

routes = web.RouteTableDef()

KINDS = ("networks", "secrets", "configs")


class Resource(NamedTuple):
    """One of them."""

    name: str
    stack: str
    note: str
    since: float
    users: list[str]
    id: str
    can_rotate: bool
    # Whether only admins may change it.
    is_reserved: bool


@routes.get("/resources")
async def first(request: web.Request) -> web.StreamResponse:
    """The first kind."""
    raise web.HTTPSeeOther(f"/resources/{KINDS[0]}")


@routes.get("/resources/{kind:networks|secrets|configs}")
async def resources(request: web.Request) -> web.StreamResponse:
    """All of one kind, and the services that use each."""
    kind = request.match_info["kind"]

    async def make() -> Mapping[str, Any]:
        cluster = request.app[CLUSTER]
        return {"kind": kind, "kinds": tabs(cluster), "things": things(kind, cluster.tables)}

    return await show(request, "resources.html", make)


def tabs(cluster: Watched) -> list[tuple[str, int]]:
    """Each kind, and how many there are. Copies of volumes do not count."""
    names = (volume.name for node in cluster.tables.nodes.values() for volume in node.description.volumes)
    lost = sum(home.node_id not in cluster.tables.nodes for home in cluster.storage.homes)
    return [
        *((kind, len(things(kind, cluster.tables))) for kind in KINDS),
        ("volumes", sum(not name.endswith(".copy") for name in names) + lost),
        ("backups", len(cluster.storage.backups)),
    ]


def used_by(services: Iterable[Service], kind: str) -> defaultdict[str, list[str]]:
    """Names of services by the ids (for volumes, and for what routes use: names) of the objects they use."""
    users: defaultdict[str, list[str]] = defaultdict(list)
    for service in services:
        container, routes = service.spec.task.container, service.spec.routes
        keys = {
            "networks": [each.target for each in service.spec.task.networks],
            "secrets": [each.secret_id for each in container.secrets] + [each.users_secret for each in routes],
            "configs": [each.config_id for each in container.configs] + [each.error_page for each in routes],
            "volumes": [each.source for each in container.mounts if each.type == Mount.TYPE_VOLUME],
        }[kind]
        for key in dict.fromkeys(keys):
            users[key].append(service.spec.annotations.name)
    return users


def things(kind: str, tables: Tables) -> list[Resource]:
    """All of one kind, by name."""
    users = used_by(tables.services.values(), kind)
    found: list[Resource] = []
    if kind == "networks":
        publishing = [each.spec.annotations.name for each in tables.services.values() if _is_published(each)]
        for network in tables.networks.values():
            if network.spec.ingress:
                users[network.id] += publishing
            notes = [", ".join(each.subnet for each in network.ipam)]
            notes += ["ingress"] * network.spec.ingress + ["internal"] * network.spec.internal
            notes += ["encrypted"] * ("encrypted" in network.spec.driver.options)
            found.append(_thing(network, " · ".join(filter(None, notes)), users))
    elif kind == "secrets":
        found = [_thing(each, "", users) for each in tables.secrets.values()]
    else:
        found = [_thing(each, "", users) for each in tables.configs.values() if not is_record(each)]
    return sorted(found, key=lambda each: natural(each.name))


def _is_published(service: Service) -> bool:
    return any(port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS for port in service.endpoint.ports)


def _thing(thing: Any, note: str, users: Mapping[str, list[str]]) -> Resource:
    annotations = thing.spec.annotations
    stack = annotations.labels.get(NAMESPACE, "")
    names = sorted({*users.get(thing.id, []), *users.get(annotations.name, [])})
    since, plain = seconds_of(thing.meta.created_at), can_rotate(thing)
    return Resource(
        annotations.name, stack, note, since, names, thing.id, plain, not plain or SHARED in annotations.labels
    )


def can_rotate(thing: Any) -> bool:
    """Whether only services refer to a secret or config. The managers find theirs by name or label."""
    labels = thing.spec.annotations.labels
    return labels.get(PURPOSE, USERS) in (USERS, PAGE) and BACKUP_SECRET not in labels
