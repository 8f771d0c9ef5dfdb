"""Secrets, configs and networks, and the services that use them. Contents of secrets are never read."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from aiohttp import web

from flota.client.formatting import natural, seconds_of
from flota.dashboard.cluster import Watched
from flota.dashboard.pages import CLUSTER, browser_session_of, show
from flota.specs.ownership import BACKUP_SECRET, SHARED
from flota.specs.syntax.traefik import sections, traefik_labels
from flota.stacks import versions
from flota.stacks.translation.names import NAMESPACE
from flota.v1.objects_pb2 import Service
from flota.v1.reverse_proxy import PAGE, PURPOSE, USERS
from flota.v1.stack_records import is_record
from flota.v1.types_pb2 import Mount, PortConfig

routes = web.RouteTableDef()

KINDS = ("networks", "secrets", "configs")


class Resource(NamedTuple):
    """One table row: a network, secret or config."""

    name: str
    stack: str
    note: str
    since: float
    users: list[str]
    id: str
    # For a secret or config: why it cannot be rotated here; empty if it can.
    fixed_by: str = ""
    can_remove: bool = False
    # Whether only admins may change the object.
    is_reserved: bool = False


@routes.get("/resources")
async def first(request: web.Request) -> web.StreamResponse:
    """Redirect to the first tab."""
    raise web.HTTPSeeOther(f"/resources/{KINDS[0]}")


@routes.get("/resources/{kind:networks|secrets|configs}")
async def resources(request: web.Request) -> web.StreamResponse:
    """List the networks, secrets or configs, with the services that use each."""
    kind = request.match_info["kind"]

    async def make() -> Mapping[str, Any]:
        cluster = request.app[CLUSTER]
        found = browser_session_of(request).rights.own_first(things(kind, cluster), lambda each: each.stack)
        return {"kind": kind, "kinds": tabs(cluster), "things": found}

    return await show(request, "resources.html", make)


def tabs(cluster: Watched) -> list[tuple[str, int]]:
    """Return each tab's name and object count. Volume copies are not counted."""
    names = (volume.name for node in cluster.tables.nodes.values() for volume in node.description.volumes)
    lost = sum(home.node_id not in cluster.tables.nodes for home in cluster.storage.homes)
    return [
        *((kind, len(things(kind, cluster))) for kind in KINDS),
        ("volumes", sum(not name.endswith(".copy") for name in names) + lost),
        ("backups", len(cluster.storage.backups)),
    ]


def used_by(services: Iterable[Service], kind: str) -> defaultdict[str, list[str]]:
    """Map each object of `kind` to the names of the services that use it.

    Objects are keyed by id. Volumes, and the secrets and configs that routes refer to, are keyed by name.
    """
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


def things(kind: str, cluster: Watched) -> list[Resource]:
    """Return the rows of one kind, sorted by name."""
    tables = cluster.tables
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
        found = _files(list(tables.secrets.values()), users, _named_in_settings(cluster))
    else:
        found = _files([each for each in tables.configs.values() if not is_record(each)], users, {})
    if kind != "networks":
        found = _with_old_versions(found, kind, tables.services.values())
    return sorted(found, key=lambda each: natural(each.name))


def _with_old_versions(rows: list[Resource], kind: str, services: Iterable[Service]) -> list[Resource]:
    """Mark secrets or configs as in use if a service's previous spec still needs them.

    Replicas keep running the previous spec until the update's canary or release command has passed.
    """
    users = used_by((Service(spec=one.previous_spec) for one in services if one.gate.stage), kind)
    notes = {key: f"used by the old version of {', '.join(sorted(names))}" for key, names in users.items()}
    return [
        row._replace(note=notes[row.id], fixed_by=notes[row.id], can_remove=False)
        if row.id in notes and not row.users
        else row
        for row in rows
    ]


def _is_published(service: Service) -> bool:
    return any(port.publish_mode == PortConfig.PUBLISH_MODE_INGRESS for port in service.endpoint.ports)


def _thing(thing: Any, note: str, users: Mapping[str, list[str]]) -> Resource:
    annotations = thing.spec.annotations
    stack = annotations.labels.get(NAMESPACE, "")
    names = sorted({*users.get(thing.id, []), *users.get(annotations.name, [])})
    return Resource(annotations.name, stack, note, seconds_of(thing.meta.created_at), names, thing.id)


def _files(files: list[Any], users: Mapping[str, list[str]], named: Mapping[str, str]) -> list[Resource]:
    """Return the rows for secrets or configs.

    `named` describes where each object is referenced by name. A rotation would not update such a reference.
    """
    rows = {one.id: _thing(one, "", users) for one in files}
    # Only the current version of an object can be rotated. That is the newest version in use, or the newest version if
    # none is in use.
    ranked = sorted(files, key=lambda one: (bool(rows[one.id].users), versions.number_of(one)))
    current = {(rows[one.id].stack, versions.name_of(one)): rows[one.id] for one in ranked}
    found = []
    for one in files:
        row, labels = rows[one.id], one.spec.annotations.labels
        is_managers = labels.get(PURPOSE, USERS) not in (USERS, PAGE) or BACKUP_SECRET in labels
        other_use = "used by the managers or the reverse proxy" if is_managers else named.get(row.name, "")
        successor = current[row.stack, versions.name_of(one)]
        replaced = f"replaced by {successor.name}" if successor is not row and not row.users else ""
        found.append(
            row._replace(
                note=other_use or replaced,
                fixed_by=other_use or replaced,
                can_remove=not (other_use or row.users),
                is_reserved=is_managers or SHARED in labels,
            )
        )
    return found


def _named_in_settings(cluster: Watched) -> dict[str, str]:
    """Return the secret names used by followed stacks and Traefik labels, each with a description of its use."""
    named = {}
    for stack, followed in cluster.storage.followed.items():
        spec = followed.spec
        for name in filter(None, (spec.git_secret, spec.age_secret, spec.webhook_secret, spec.registry_secret)):
            named[name] = f"used to follow the repository of {stack}"
    for service in cluster.tables.services.values():
        annotations = service.spec.annotations
        for options in sections(traefik_labels(service.spec), "http", "middlewares").values():
            if name := options.get("basicauth.usersfile", "").rpartition("/")[2]:
                for one in (name, f"{annotations.labels.get(NAMESPACE, '')}_{name}"):
                    named[one] = f"named in a label of {annotations.name}"
    return named
