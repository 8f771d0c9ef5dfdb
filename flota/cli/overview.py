"""The data of `flota status`: counts, and the problems that the leader and `doctor` know of."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import grpc

from flota.cli.doctor import swarm
from flota.cli.session import Session
from flota.client.human import natural
from flota.client.names import STACK_LABEL
from flota.v1.control_pb2 import (
    GetClusterRequest,
    ListNodesRequest,
    ListProblemsRequest,
    ListServicesRequest,
    ListServiceStatusesRequest,
    ServiceStatus,
)
from flota.v1.objects_pb2 import ManagerStatus, Node, Service
from flota.v1.types_pb2 import NodeAvailability, NodeRole, NodeState, UpdateStatus

_UPDATING = (UpdateStatus.STATE_UPDATING, UpdateStatus.STATE_ROLLBACK_STARTED)
_PAUSED = (UpdateStatus.STATE_PAUSED, UpdateStatus.STATE_ROLLBACK_PAUSED)
# The command that says more about a problem, by its topic (flota.specs.notifications); {} is its service.
_OF_SERVICE = {"replicas": "flota service ps {}", "deploy": "flota service explain {}", "run": "flota logs {}"}
_OF_OTHERS = {
    "deploy": "flota stack ls",
    "backup": "flota volume backup ls",
    "certificate": "flota route ls, flota user ls",
    "disk": "flota system df",
    "copies": "flota volume ls",
}


async def overview(session: Session) -> dict[str, Any]:
    control = session.control
    cluster, listed_nodes, listed_services, counted = await asyncio.gather(
        control.GetCluster(GetClusterRequest()),
        control.ListNodes(ListNodesRequest()),
        control.ListServices(ListServicesRequest()),
        control.ListServiceStatuses(ListServiceStatusesRequest()),
    )
    nodes, services = list(listed_nodes.nodes), list(listed_services.services)
    managers = [node for node in nodes if node.role == NodeRole.NODE_ROLE_MANAGER]
    stacks = _stacks(services, {status.service_id: status for status in counted.statuses})
    leader = next((node.description.hostname for node in managers if node.manager_status.leader), "")
    findings = [*swarm.nodes_found(nodes), *swarm.floating_addresses(cluster.cluster, nodes)]
    routed = swarm.with_dashboard(services, cluster.cluster)
    if any(map(swarm.asks_for_routes, routed)):
        from flota.specs.constraints import node_fits

        doors = [node for node in nodes if node_fits(cluster.cluster.spec.front_door_constraints, node)]
        findings += [*swarm.front_door(doors, routed), *await swarm.route_findings(session, cluster.cluster, nodes)]
    # How many managers a swarm has is its owner's choice, which only `doctor` warns of.
    all_there = all(map(_is_reachable, managers))
    problems = [
        *([] if leader else [("the swarm has no leader: nothing can be changed", "bring most managers back")]),
        *(
            (f"{one.area}: {one.what}", one.advice)
            for one in findings
            if one.verdict != "ok" and not (one.area == "managers" and all_there and one.verdict == "warning")
        ),
        *(
            (f"manager {node.description.hostname} is unreachable", f"flota node inspect {node.description.hostname}")
            for node in managers
            if leader and not _is_reachable(node)
        ),
        *await _leaders_problems(session, services),
        *_paused(services),
    ]
    return {
        "ClusterID": cluster.cluster.id,
        "Where": f"context {session.target.context.name}" if session.target.context else session.host,
        "Managers": {"Total": len(managers), "Reachable": sum(map(_is_reachable, managers)), "Leader": leader},
        "Nodes": {
            "Total": len(nodes),
            "Ready": sum(node.status.state == NodeState.NODE_STATE_READY for node in nodes),
            "Unavailable": sum(node.spec.availability != NodeAvailability.NODE_AVAILABILITY_ACTIVE for node in nodes),
        },
        "Services": {
            "Total": len(services),
            "Updating": sorted(one.spec.annotations.name for one in services if one.update_status.state in _UPDATING),
        },
        "Tasks": {key: sum(stack[key] for stack in stacks) for key in ("Running", "Desired")},
        "Stacks": stacks,
        "Attention": [{"What": what, "Advice": advice} for what, advice in problems],
    }


def _is_reachable(node: Node) -> bool:
    return node.manager_status.reachability == ManagerStatus.REACHABILITY_REACHABLE


def _stacks(services: Iterable[Service], statuses: Mapping[str, ServiceStatus]) -> list[dict[str, Any]]:
    """Those that lack tasks first."""
    stacks: dict[str, dict[str, Any]] = {}
    for service in services:
        name, status = service.spec.annotations.labels.get(STACK_LABEL, ""), statuses.get(service.id, ServiceStatus())
        stack = stacks.setdefault(name, {"Name": name, "Services": 0, "Running": 0, "Desired": 0})
        stack["Services"] += 1
        stack["Running"] += status.running_tasks
        stack["Desired"] += status.desired_tasks
    return sorted(stacks.values(), key=lambda one: (one["Running"] >= one["Desired"], natural(one["Name"])))


def _paused(services: Iterable[Service]) -> Iterator[tuple[str, str]]:
    """Updates that a user has paused; the leader reports those that have failed."""
    for service in services:
        if service.update_status.state in _PAUSED and not service.update_status.failure:
            name = service.spec.annotations.name
            yield f"the update of service {name} is paused", f"flota service resume {name}"


async def _leaders_problems(session: Session, services: Sequence[Service]) -> list[tuple[str, str]]:
    try:
        problems = (await session.control.ListProblems(ListProblemsRequest())).problems
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.UNIMPLEMENTED:
            raise
        return [("a manager of an earlier release does not report problems of services", "flota service ls")]
    names = {service.id: service.spec.annotations.name for service in services}
    found = []
    # Nodes that are not ready are reported above, sooner than notifiers report them.
    for problem in (one for one in problems if one.topic != "node"):
        name = names.get(problem.subject.partition(" ")[0])
        advice = _OF_SERVICE.get(problem.topic, "").format(name) if name else ""
        found.append((problem.text, advice or _OF_OTHERS.get(problem.topic, "flota doctor")))
    return found
