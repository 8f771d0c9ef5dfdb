"""Runs the network checks on the nodes, for `network doctor` and `doctor`."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

import grpc

from flota.admin.doctor import connectivity, network, subnets
from flota.admin.doctor.addresses import mixed_versions, without_ipv6
from flota.admin.doctor.node_tunnels import node_tunnels
from flota.admin.doctor.problems import finding_of
from flota.admin.doctor.result import CheckResult, failure, ok, warning
from flota.client.session import failure_of
from flota.specs.networks.network_options import is_encrypted
from flota.specs.networks.node_reach import data_path_of, tunnel_address_of
from flota.specs.networks.required_tunnels import cuts
from flota.v1.checks_pb2 import CheckNetworksRequest, CheckNodeRequest, NetworkReport
from flota.v1.containers_pb2 import ListBridgesRequest, ListContainersRequest
from flota.v1.control_pb2 import GetClusterRequest, ListNetworksRequest, ListNodesRequest, ListTasksRequest
from flota.v1.local_pb2 import AgentStatusRequest
lazy from flota.terminal.session import Session

_AREA = "networks"
# A check runs up to this many times, because findings about a task can be briefly stale while it starts or stops.
_ATTEMPTS = 3
_PAUSE = 0.5
# Timeout in seconds for the worker's status, bridge and container listings.
_LIST_LIMIT = 15.0
# Timeout in seconds for the check after a join, which takes longest when a firewall drops packets.
_JOIN_CHECK_LIMIT = 30.0


class _Checked(NamedTuple):
    of_nodes: list[CheckResult]
    of_tasks: list[CheckResult]


async def of_all_nodes(session: Session) -> list[CheckResult]:
    """Return the findings for all nodes. Needs a manager. Raises gRPC's error."""
    return await _confirmed(_check_all, session)


async def _confirmed(check: Callable[[Session], Awaitable[_Checked]], session: Session) -> list[CheckResult]:
    """Run `check`. Retry if it finds task problems but no node-level failure that would explain them."""
    for _ in range(_ATTEMPTS - 1):
        found = await check(session)
        is_explained = any(one.verdict == "failure" for one in found.of_nodes)
        if is_explained or all(one.verdict == "ok" for one in found.of_tasks):
            break
        await asyncio.sleep(_PAUSE)
    else:
        found = await check(session)
    return [*found.of_nodes, *found.of_tasks]


async def summary(session: Session, *, is_manager: bool) -> list[CheckResult]:
    """Return the problems found, or one summary line. A manager checks all nodes; a worker checks only itself."""
    try:
        found = await (of_all_nodes(session) if is_manager else _confirmed(_of_this_node, session))
    except grpc.aio.AioRpcError as error:
        what = f"not tried: {failure_of(error, session.host)}"
        if error.code() == grpc.StatusCode.PERMISSION_DENIED and is_manager:
            advice = "an operator can: flota network doctor"
            return [*_notable(await _from_the_store(session)), warning(_AREA, what, advice)]
        if error.code() == grpc.StatusCode.PERMISSION_DENIED:
            return [warning(_AREA, what, "run flota network doctor on a manager")]
        return [failure(_AREA, what, "are most managers up? flota node ls")]
    notable = _notable(found)
    if any(one.verdict != "ok" for one in notable):
        return notable
    passed = sum(one.tried for one in found)
    return [
        ok(_AREA, f"checks passed: {passed} (on a manager, flota network doctor lists them)"),
        *notable,
    ]


def _notable(found: Sequence[CheckResult]) -> list[CheckResult]:
    open_ones = (one for one in found if one.verdict != "ok" or not one.tried or one.is_notable)
    return [replace(one, area=_AREA, what=f"{one.area}: {one.what}") for one in open_ones]


async def _from_the_store(session: Session) -> list[CheckResult]:
    """Return the findings that need only stored state, for viewers, who may not run probes."""
    try:
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
        nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
        tasks = (await session.control.ListTasks(ListTasksRequest())).tasks
        networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    except grpc.aio.AioRpcError:
        return []
    return [*subnets.subnets(cluster, networks, nodes, tasks), *node_tunnels(nodes, cluster.spec.node_tunnels)]


async def local_networks(session: Session) -> list[CheckResult]:
    """Check this node's local networks and its distance, also outside a swarm. An unreachable worker is a failure."""
    try:
        status = await session.agent.Status(AgentStatusRequest(with_address_ranges=True), timeout=_LIST_LIMIT)
        bridges = await session.containers.ListBridges(ListBridgesRequest(), timeout=_LIST_LIMIT)
        listed = await session.containers.ListContainers(ListContainersRequest(), timeout=_LIST_LIMIT)
    except grpc.aio.AioRpcError as error:
        what = f"the worker process does not answer: {failure_of(error, session.host)}"
        return [failure("swarm", what, "journalctl -u flota says more; systemctl restart flota stops no container")]
    used = {one.network_id for container in listed.containers for one in container.task.networks}
    found = list(subnets.of_this_node(bridges.networks, status.address_ranges, used, bridges.misplaced))
    if status.round_trip_ms:
        found.append(ok("swarm", f"a round trip to the leader takes {status.round_trip_ms} ms"))
    return found


async def warn_of_closed_paths(session: Session) -> None:
    """Warn if networks carry nothing between this new node and a few others, with the port or rule that is missing."""
    # The other nodes may learn of this one a moment later.
    for _ in range(2):
        try:
            answer = await session.agent.CheckNode(CheckNodeRequest(), timeout=_JOIN_CHECK_LIMIT)
        except grpc.aio.AioRpcError as error:
            session.warn(f"its networks were not tested: {failure_of(error, session.host)}: run flota doctor")
            return
        names = network.Names(nodes=dict(answer.hostnames), networks={}, addresses={})
        found = connectivity.trials(answer.reports, names, answer.has_encrypted_networks, is_cut=bool(answer.cuts))
        # Both ends of a path, and paths to several nodes, usually have the same remedy.
        failures = {one.advice: one.what for one in found if one.verdict == "failure"}
        if not failures:
            return
    for advice, what in failures.items():
        session.warn(f"{what}: {advice}")


async def _of_this_node(session: Session) -> _Checked:
    answer = await session.agent.CheckNode(CheckNodeRequest())
    names = network.Names(nodes=dict(answer.hostnames), networks={}, addresses={})
    found = [subnets.collision(one.cause, f"on a manager: {one.remedy}", one.is_movable) for one in answer.collisions]
    polled = [report for report in answer.reports if not report.error]
    of_nodes = [
        *(found or [ok(subnets.AREA, "no network collides with this node's addresses or routes")]),
        *map(finding_of, answer.port_problems),
        *network.unchecked_nodes((), answer.reports, names),
        *(failure("tunnels", one.cause, one.remedy) for one in answer.cuts),
        *between_nodes(polled, names, answer.has_encrypted_networks, is_cut=bool(answer.cuts)),
    ]
    return _Checked(of_nodes, list(connectivity.ports(polled, names)))


def between_nodes(
    polled: Sequence[NetworkReport], names: network.Names, encrypts: bool, is_cut: bool
) -> list[CheckResult]:
    """Evaluate the underlay paths between nodes and the test networks over them."""
    return [
        *network.ways(connectivity.without_filtered_pings(polled), names),
        *connectivity.trials(polled, names, encrypts, is_cut),
    ]


async def _check_all(session: Session) -> _Checked:
    reports = [report async for report in session.checks.CheckNetworks(CheckNetworksRequest())]
    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    tasks = (await session.control.ListTasks(ListTasksRequest())).tasks
    networks = await session.control.ListNetworks(ListNetworksRequest(with_use=True))
    names = network.Names(
        nodes={node.id: node.description.hostname for node in nodes},
        networks={one.id: one.spec.annotations.name for one in networks.networks},
        addresses={
            address: node.description.hostname
            for node in nodes
            for address in (data_path_of(node), tunnel_address_of(node.id), tunnel_address_of(node.id, 6))
        },
    )
    reports.sort(key=lambda report: names.node(report.node_id))
    polled = [report for report in reports if not report.error]
    ranges = {report.node_id: report.address_ranges for report in polled}
    for node in nodes:
        node.description.address_ranges.extend(ranges.get(node.id, ()))
    encrypts = any(is_encrypted(one.spec) for one in networks.networks)
    found = [
        *subnets.subnets(cluster, networks.networks, nodes, tasks),
        *network.unchecked_nodes(nodes, reports, names),
        *mixed_versions(node for node in nodes if node.id in ranges),
        *without_ipv6(nodes, networks.networks, polled),
        *between_nodes(polled, names, encrypts, is_cut=any(cuts(nodes, cluster.spec.node_tunnels))),
        *network.encryption(nodes, encrypts, names),
        *(network.tunnels(polled, names) if encrypts else ()),
        *node_tunnels(nodes, cluster.spec.node_tunnels),
        *network.addresses(networks.use, names),
        *network.clocks(polled, names),
    ]
    if len(nodes) == 1:
        found.insert(0, ok("ways", "this is the only node"))
    of_tasks = [
        *connectivity.ports(polled, names),
        *network.paths(polled, names),
        *network.names_right(polled, network.in_service(tasks, nodes), names),
    ]
    return _Checked(found, of_tasks)
