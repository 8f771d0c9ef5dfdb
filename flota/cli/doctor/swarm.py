"""Checks of the node and its swarm, with data from the daemon and, on managers, from the cluster."""

from __future__ import annotations

import asyncio
import datetime
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from flota.cli.doctor.addresses import clones, left_behind, misadvertised, namesakes, own_address, taken_back
from flota.cli.doctor.backups import backup_findings
from flota.cli.doctor.finding import Finding, failure, ok, warning
from flota.cli.doctor.managers import stuck_managers
from flota.cli.doctor.moves import move_findings

if TYPE_CHECKING:
    from flota.cli.session import Session
    from flota.v1.local_pb2 import InfoResponse
    from flota.v1.objects_pb2 import Cluster, Node, Service, Task

_REACH_SECONDS = 3.0
_SKEW_SECONDS = 2.0
NO_LEADER = "start the managers that are down; if most are lost for good: flota swarm init --force-new-cluster"
OPEN_METRICS = "flota daemon --metrics-host ADDRESS"
# Certificates are renewed between 50 % and 80 % of their lifetime: beyond that, renewal has failed.
_LATE = 0.9


def only_here(address: str) -> bool:
    """Whether host:port is reachable only from this machine."""
    return address.startswith(("127.", "[::1]:", "localhost:"))


def node(info: InfoResponse, client_version: str) -> Iterator[Finding]:
    """The daemon, and this node's place in the swarm."""
    from flota.v1.local_pb2 import InfoResponse

    if info.version != client_version:
        yield warning(
            "daemon",
            f"it is version {info.version}, this command {client_version}",
            "restart it: systemctl restart flota",
        )
    else:
        yield ok("daemon", f"version {info.version}, {info.runtime} {info.runtime_version}".rstrip())
    if info.metrics_addresses and all(only_here(address) for address in info.metrics_addresses):
        yield ok("metrics", f"for this machine only; for Prometheus elsewhere: {OPEN_METRICS}")
    yield from own_address(info)
    match info.state:
        case InfoResponse.STATE_ERROR if info.is_clone:
            cause, _, remedy = info.error.rpartition("): ")
            yield failure("swarm", f"{cause})", remedy)
        case InfoResponse.STATE_ACTIVE if info.error.startswith("no session with a manager"):
            yield failure("swarm", info.error, f"tasks run on meanwhile; {NO_LEADER} on one that is left")
        case InfoResponse.STATE_ACTIVE if info.error:
            yield failure("swarm", info.error, "journalctl -u flota says more")
        case InfoResponse.STATE_ACTIVE:
            yield ok("swarm", f"in a swarm, as node {info.node_id}")
        case InfoResponse.STATE_INACTIVE:
            yield ok("swarm", "this node is in no swarm (flota swarm init, flota swarm join)")
        case InfoResponse.STATE_LOCKED:
            yield failure("swarm", "this manager is locked", "flota swarm unlock")
        case _:
            yield failure("swarm", info.error or "joining or connecting", "journalctl -u flota says more")


def certificate(directory: Path, now: datetime.datetime) -> Iterator[Finding]:
    """This node's certificate is renewed in time."""
    from flota.rpc.auth.identity import Identity

    try:
        mine = Identity(directory)
        begun, end = mine.certificate.not_valid_before_utc, mine.certificate.not_valid_after_utc
    except (OSError, ValueError):
        return
    share = (now - begun) / (end - begun)
    told = f"valid until {end:%Y-%m-%d %H:%M} UTC"
    if share >= 1:
        # Do not advise a manager to leave: if it is the last one, the swarm is lost.
        cure = "restart flota: a manager signs another one" if mine.is_manager else "flota swarm leave, then join anew"
        yield failure("certificate", f"it was {told}", f"{cure}; is the clock right?")
    elif share < 0:
        yield failure("certificate", f"valid from {begun:%Y-%m-%d %H:%M} UTC only", "set the clock")
    elif share > _LATE:
        yield warning("certificate", f"{told} and not renewed", "does this node reach a manager? Is there a leader?")
    else:
        yield ok("certificate", told)


async def managers_reached(addresses: Iterable[str]) -> list[Finding]:
    """Every manager can be reached from here."""
    listed = sorted(set(addresses))

    async def reach(address: str) -> Finding | None:
        host, _, port = address.rpartition(":")
        try:
            async with asyncio.timeout(_REACH_SECONDS):
                _, writer = await asyncio.open_connection(host.strip("[]"), int(port))
        except (OSError, TimeoutError, ValueError) as error:
            why = getattr(error, "strerror", None) or "no answer"
            return failure(
                "managers",
                f"{address} cannot be reached: {why}",
                "does it run? Is 2377/tcp open between you? If it has a new address: flota swarm join NEW_ADDRESS",
            )
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
        return None

    found = [each for each in await asyncio.gather(*map(reach, listed)) if each is not None]
    return found or ([ok("managers", f"reached: {', '.join(listed)}")] if listed else [])


async def cluster(session: Session) -> list[Finding]:
    """Checks with data that only managers have. Raises gRPC's error when there is no leader."""
    from flota.specs.constraints import node_fits
    from flota.v1.control_pb2 import GetClusterRequest, ListNodesRequest, ListServicesRequest, ListTasksRequest

    stored = (await session.control.GetCluster(GetClusterRequest())).cluster
    nodes = list((await session.control.ListNodes(ListNodesRequest())).nodes)
    tasks = list((await session.control.ListTasks(ListTasksRequest())).tasks)
    services = (await session.control.ListServices(ListServicesRequest())).services
    names = {each.id: each.description.hostname or each.id for each in nodes}
    routed = with_dashboard(services, stored)
    return [
        *nodes_found(nodes),
        *await stuck_managers(session, nodes),
        *left_behind(nodes),
        *misadvertised(nodes),
        *clones(nodes),
        *taken_back(nodes, time.time()),
        *namesakes(nodes),
        *front_door([each for each in nodes if node_fits(stored.spec.front_door_constraints, each)], routed),
        *(await route_findings(session, stored, nodes) if any(map(asks_for_routes, routed)) else ()),
        *silent_ports(nodes, tasks),
        *floating_addresses(stored, nodes),
        *volumes_on_loss(stored, services),
        *await move_findings(session),
        *await backup_findings(session),
        *clocks(tasks, names),
    ]


def volumes_on_loss(stored: Cluster, services: Iterable[Service]) -> Iterator[Finding]:
    """In a swarm of an earlier release, services whose task would start without its data when its node is lost."""
    from flota.specs.volumes.writers import on_loss, written_alone

    exposed = sorted(
        each.spec.annotations.name
        for each in services
        if any(not on_loss(mount, stored.spec) for mount in written_alone(each.spec))
    )
    if exposed:
        yield warning(
            "volumes",
            f"after the loss of a node these start on an empty volume, or write twice to a share: {', '.join(exposed)}",
            "flota swarm update --volume-on-loss wait",
        )


def nodes_found(nodes: list[Node]) -> Iterator[Finding]:
    """Nodes that are down, and how many managers may fail."""
    from flota.v1.objects_pb2 import ManagerStatus
    from flota.v1.types_pb2 import NodeRole, NodeState

    reachable = ManagerStatus.REACHABILITY_REACHABLE
    away = [each for each in nodes if each.status.state != NodeState.NODE_STATE_READY]
    if unreachable := sorted(each.description.hostname or each.id for each in away if _is_lost(each)):
        yield failure(
            "nodes",
            f"no longer heard by the managers: {', '.join(unreachable)}",
            "run flota doctor there; if the managers have new addresses: flota swarm join NEW_ADDRESS there; "
            "if it is gone: flota node rm",
        )
    if down := sorted(each.description.hostname or each.id for each in away if not _is_lost(each)):
        yield warning("nodes", f"not ready: {', '.join(down)}", "flota node inspect NODE says since when")
    if not away:
        yield ok("nodes", f"{len(nodes)} ready")
    managers = [each for each in nodes if each.role == NodeRole.NODE_ROLE_MANAGER]
    for each in managers:
        if problem := each.manager_status.trouble:
            name = each.description.hostname or each.id
            yield failure("managers", f"{name} takes no part, its disk refuses: {problem}", "free or replace that disk")
        elif each.manager_status.reachability != reachable and each not in away:
            name = each.description.hostname or each.id
            advice = "run flota doctor there; is 2377/tcp open between the managers?"
            yield failure("managers", f"{name} stores nothing: the leader does not reach it", advice)
    reached = sum(1 for each in managers if each.manager_status.reachability == reachable)
    spare = reached - (len(managers) // 2 + 1)
    told = f"{reached} of {len(managers)} managers reachable"
    if spare < 0 and len(managers) > 1:
        yield failure("managers", f"{told}: the quorum is lost", NO_LEADER)
    elif reached == len(managers) == 2:
        yield failure("managers", f"{told}: neither may fail", "promote a third node, or demote one of them")
    elif spare == 0 and len(managers) > 1:
        yield failure("managers", f"{told}: no other may fail", "bring one back, or promote another node")
    elif len(managers) > 1 and len(managers) % 2 == 0:
        yield warning("managers", f"{told}; an even number is no safer than one less", "promote or demote one")
    elif len(managers) == 1:
        yield warning(
            "managers", "only one: if it fails, the swarm cannot be changed", "flota node promote two more nodes"
        )
    else:
        yield ok("managers", f"{told}; {spare} may fail")


def _is_lost(node: Node) -> bool:
    """Whether it became unreachable: it has neither left, nor is it drained for maintenance."""
    from flota.v1.types_pb2 import NodeAvailability, NodeState

    is_unreachable = node.status.state == NodeState.NODE_STATE_DOWN and node.status.HasField("silent_since")
    return is_unreachable and node.spec.availability != NodeAvailability.NODE_AVAILABILITY_DRAIN


def front_door(nodes: Iterable[Node], services: Iterable[Service]) -> Iterator[Finding]:
    """Nodes of the front door that do not serve the services' routes, if there are routes."""
    from flota.v1.types_pb2 import NodeState

    services = list(services)
    routes = sum(len(each.spec.routes) for each in services)
    if not routes:
        return
    nodes = list(nodes)
    if not nodes:
        yield failure("front door", "no node fulfils its constraints", "flota swarm update --front-door-constraint …")
        return
    up = [each for each in nodes if each.status.state == NodeState.NODE_STATE_READY]
    unreachable = [each for each in up if each.description.door_trouble]
    for each in unreachable:
        problem, _, cure = each.description.door_trouble.partition(": ")
        name = each.description.hostname or each.id
        yield failure("front door", f"{name} answers no routes: {problem}", cure or "journalctl -u flota says more")
    problems = {each for service in services for each in service.certificate_troubles.items()}
    for host, why in sorted(problems):
        yield warning("front door", f"no certificate for {host}: {why}", "it is retried, less and less often")
    if not unreachable:
        yield ok("front door", f"answers on {len(up)} of {len(nodes)} nodes, routes: {routes}")


def with_dashboard(services: Iterable[Service], cluster: Cluster) -> list[Service]:
    """The dashboard's route needs the front door and a certificate, as those of services do."""
    from flota.specs.dashboard import as_service

    return [*services, as_service(cluster)]


def asks_for_routes(service: Service) -> bool:
    from flota.specs.syntax.traefik import traefik_labels

    return bool(service.spec.routes or traefik_labels(service.spec))


async def route_findings(session: Session, stored: Cluster, nodes: list[Node]) -> list[Finding]:
    """Routes that are closed, labels without effect, what nodes leave out, and certificates that expire."""
    from flota.cli.doctor.certificates import expiry
    from flota.cli.doctor.dashboard import dashboard_route
    from flota.cli.output import routes

    listing = await routes.listing_if_known(session, nodes)
    lines = [f"{service}: {line}" for service, line in routes.problems(listing)]
    lines += [f"{what} is left out: {why}" for what, why in listing.faults.items() if what.startswith("certificate ")]
    found = [warning("front door", line, "`flota route ls` shows all routes") for line in lines]
    return [*found, *dashboard_route(stored, nodes, listing.answer), *expiry(listing.answer.certificates, time.time())]


def silent_ports(nodes: Iterable[Node], tasks: Iterable[Task]) -> Iterator[Finding]:
    """Tasks that do not listen on the port of their route."""
    from flota.cli.output.tasks import nothing_listens
    from flota.client.summaries import display_name

    unreachable = {id: port for node in nodes for id, port in node.description.silent_ports.items()}
    for task in tasks:
        if task.id in unreachable:
            said, _, cure = nothing_listens(unreachable[task.id]).partition(": ")
            yield warning("front door", f"{display_name(task)}: {said}", cure)


def floating_addresses(cluster: Cluster, nodes: Iterable[Node]) -> Iterator[Finding]:
    """Floating addresses that no node holds."""
    from flota.v1.types_pb2 import NodeState

    ready = {each.id for each in nodes if each.status.state == NodeState.NODE_STATE_READY}
    held = {each.address for each in cluster.floating_addresses if each.node_id in ready}
    wanted = list(cluster.spec.floating_addresses)
    for address in wanted:
        if address not in held:
            cure = "one must be ready, not drained, and have an interface in that subnet"
            yield failure("floating addresses", f"no node can hold {address}", cure)
    if wanted and held.issuperset(wanted):
        yield ok("floating addresses", f"{len(wanted)} held")


def clocks(tasks: Iterable[Task], names: Mapping[str, str]) -> Iterator[Finding]:
    """Clock skew between a node and the leader: a task's status has the node's time, its entry in the store the
    leader's.

    The entry is written after the status, so the smallest difference over all of a node's tasks is the best estimate of
    the skew; a negative one means that the node's clock is ahead.
    """
    smallest: dict[str, float] = {}
    for task in tasks:
        if task.node_id and task.status.timestamp.seconds:
            difference = (task.meta.updated_at.ToNanoseconds() - task.status.timestamp.ToNanoseconds()) / 1e9
            smallest[task.node_id] = min(difference, smallest.get(task.node_id, difference))
    ahead = {names.get(node, node): -value for node, value in smallest.items() if value < -_SKEW_SECONDS}
    for name, seconds in sorted(ahead.items()):
        yield warning(
            "clock", f"node {name} is {seconds:.0f} s ahead of the leader", "synchronize the clocks: chrony, NTP"
        )
