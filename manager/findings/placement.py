"""Findings about tasks for which no node is found. The scheduler's own rules place them on a copy of its view."""

import asyncio
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from random import Random

from flota.manager.clocks.time_slicing import go_through
from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.eligibility import eligible_nodes
from flota.manager.eligibility.filters import explain_with_causes
from flota.manager.operations.admission.change import Change
from flota.manager.orchestrator.model.tasks import new_task
from flota.manager.scheduler.node_snapshot import NodeSnapshot
from flota.manager.scheduler.placement import Group
from flota.manager.store import Transaction
from flota.specs.constraints import affinities_of
from flota.specs.findings import Finding
from flota.specs.limits import DEFAULT_REPLICAS_PER_NODE
from flota.specs.networks.port_ranges import first_ports
from flota.specs.nodes.node_names import node_name
from flota.specs.rules.task import unmeetable
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_job
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.volumes.writers import is_global
from flota.v1.objects_pb2 import Node, Service
from flota.v1.types_pb2 import NodeAvailability, NodeState, PortConfig, TaskState

# Tasks to place before yielding to the event loop, and in all for one service.
_BATCH_SIZE, _MAX_TASKS = 200, 10_000


async def without_node(tx: Transaction, changes: Sequence[Change], now: float) -> list[Finding]:
    """Return a finding for each service that would have pending tasks once all changes have completed."""
    services: list[Service] = []
    # By service id: the tasks that keep their nodes. The service's other tasks release theirs.
    kept: dict[str, set[str]] = {}
    for before, after in changes:
        await asyncio.sleep(0)
        if before and after and (_task_count(before), _needs(before)) == (_task_count(after), _needs(after)):
            continue
        staying = _staying(after, tx) if before and after and _needs(before) == _needs(after) else set()
        if service := after or before:
            kept[service.id] = staying
        # A constraint with an unknown key has a finding of its own.
        if after and _task_count(after) > len(staying) and not unmeetable(after.spec.task.placement):
            services += [] if _fits_one_node(after, tx) else [after]
    if not services:
        return []
    if any(_competes(service) or _is_named_in_affinity(service, tx) for service in services):
        tasks = list(tx.tasks)
    else:
        tasks = [task for service in services for task in tx.tasks.by("service", service.id)]
    remaining = (task for task in tasks if task.service_id not in kept or task.id in kept[task.service_id])
    snapshot = NodeSnapshot.empty(tx, Random(0))
    await go_through(snapshot.read(tx, remaining))
    findings = []
    # The services with the least choice go first, so that others do not take their only nodes.
    for service in sorted(services, key=lambda service: not service.spec.task.placement.constraints):
        if finding := await _place_service(service, kept, snapshot, tx, now):
            findings.append(finding.but(service=service.spec.annotations.name))
    return findings


def _task_count(service: Service) -> int:
    """The tasks that need a node at the same time. A job or a global service runs as soon as one has a node."""
    if service.spec.stopped:
        return 0
    return 1 if is_job(service) or is_global(service.spec) else replicas_of(service)


def _needs(service: Service) -> tuple[object, ...]:
    task = service.spec.task
    return task.placement, task.resources.reservations, service.spec.endpoint


def _staying(service: Service, tx: Transaction) -> set[str]:
    """The ids of the replicas that a scaling leaves on their nodes, even where a node accepts no new task."""
    tasks = [] if is_job(service) else tx.tasks.by("service", service.id)
    by_slot = {task.slot: task.id for task in tasks if task.node_id and is_replica(task) and is_wanted(task)}
    return {by_slot[slot] for slot in sorted(by_slot)[: _task_count(service)]}


def _competes(service: Service) -> bool:
    """Whether the tasks of other services can keep this one off a node."""
    task = service.spec.task
    has_host_port = any(
        port.publish_mode == PortConfig.PUBLISH_MODE_HOST for port in first_ports(service.spec.endpoint)
    )
    return has_host_port or bool(task.resources.reservations.ByteSize() or affinities_of(task.placement.constraints))


def _is_named_in_affinity(service: Service, tx: Transaction) -> bool:
    return bool(tx.services.by("affinity", service.spec.annotations.name))


def _fits_one_node(service: Service, tx: Transaction) -> bool:
    """Whether one node can take all tasks. This spares most changes a snapshot, whose cost grows with the cluster."""
    maximum = service.spec.task.placement.max_replicas or DEFAULT_REPLICAS_PER_NODE
    if _competes(service) or _is_named_in_affinity(service, tx) or _task_count(service) > maximum:
        return False
    active = (node for node in tx.nodes if node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE)
    ready = (node for node in active if node.status.state == NodeState.NODE_STATE_READY)
    return any(not _is_full_for(service, node, tx) for node in eligible_nodes(service.spec, ready, tx))


def _is_full_for(service: Service, node: Node, tx: Transaction) -> bool:
    """A node under pressure takes only the replacements of its own tasks."""
    if not node.description.pressures:
        return False
    slots = {task.slot for task in tx.tasks.by("service", service.id) if task.node_id == node.id and is_wanted(task)}
    return len(slots) < _task_count(service)


async def _place_service(
    service: Service, kept: Mapping[str, set[str]], snapshot: NodeSnapshot, tx: Transaction, now: float
) -> Finding | None:
    slot = 0 if is_global(service.spec) else 1
    task = new_task(tx.cluster, service, slot, "", TaskState.TASK_STATE_RUNNING, now, Random(0))
    # The ports of a trial are not allocated.
    task.endpoint.ClearField("ports")
    task.endpoint.ports.extend(service.spec.endpoint.ports)
    demand = snapshot.demand_without_homes(task)
    # A service that the task follows counts only if its nodes are known. Volumes can move with their task.
    near = tuple(id for id in demand.near if id not in kept and id in snapshot.nodes.by_service)
    demand = replace(demand, volumes=(), near=near)
    count = _task_count(service)
    if count > _MAX_TASKS:
        return Finding(f"could not check whether more than {_MAX_TASKS:,} tasks find nodes", key="deploy.replicas")
    staying = kept[service.id]
    placed = [*staying, *await _place(snapshot, demand, range(count - len(staying)), now)]
    if len(placed) == count:
        if is_job(service):
            _release(snapshot, placed)
        return None
    unknown = (node for node in tx.nodes if node.status.state == NodeState.NODE_STATE_UNKNOWN)
    if node := next(eligible_nodes(service.spec, unknown, tx), None):
        return Finding(f"could not check whether its tasks find nodes: the state of {node_name(node)} is unknown")
    reason, _ = explain_with_causes(demand, snapshot.nodes.nodes.values(), snapshot.nodes)
    subject = f"{count - len(placed)} of its {count} tasks" if placed else "its tasks"
    text = f"{subject} cannot be placed: " + reason
    if placed:
        return Finding(text, remedy=f"scale it to {len(placed)}, or add a node", key="deploy.replicas")
    for relaxed, remedy, key in _remedies(demand):
        placed = await _place(snapshot, relaxed, range(count), now)
        _release(snapshot, placed)
        if len(placed) == count:
            return Finding(text, remedy=remedy, key=key)
    return Finding(text, remedy="add or activate a suitable node", key="deploy")


def _remedies(demand: Demand) -> Iterator[tuple[Demand, str, str]]:
    """Yield lesser demands to try, each with the advice that leads to it and with its Compose key."""
    yield replace(demand, despite_pressure=True), "free some there: flota status shows how", "deploy"
    for constraint in demand.constraints:
        others = tuple(other for other in demand.constraints if other != constraint)
        yield replace(demand, constraints=others), f"they fit without the constraint {constraint}", "deploy.placement"
    if demand.cpu or demand.memory or demand.generic:
        yield replace(demand, cpu=0, memory=0, generic=()), "they fit with lower reservations", "deploy.resources"
    if demand.ports:
        yield replace(demand, ports=()), "they fit without their host-mode ports", "ports"


async def _place(snapshot: NodeSnapshot, demand: Demand, slots: range, now: float) -> list[str]:
    """Place tasks until one finds no node, and return the ids of those that did."""
    placed: list[str] = []
    for start in slots[::_BATCH_SIZE]:
        ids = [f"{demand.service_id}.{slot}" for slot in slots[start : start + _BATCH_SIZE]]
        outcome = snapshot.placement.place([Group(demand, ids)], now)
        placed += [task_id for task_id, *_ in outcome.placed]
        await asyncio.sleep(0)
        if outcome.unplaced:
            break
    return placed


def _release(snapshot: NodeSnapshot, task_ids: list[str]) -> None:
    for task_id in task_ids:
        snapshot.nodes.release(task_id)
