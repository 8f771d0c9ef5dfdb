"""The findings of a change to a node: a drain, a reboot, other labels, or its removal."""

import asyncio
import copy
from collections.abc import Iterable, Iterator

from flota.manager.clocks.clock import Clock
from flota.manager.eligibility.eligibility import next_task, why_excluded
from flota.manager.findings import data, drain_sources, interruptions
from flota.manager.findings.failures import checking
from flota.manager.findings.reboots.checks import Facts, short_name, tasks_on
from flota.manager.findings.reboots.plan import plan_drain
from flota.manager.homes.placement import image_volumes
from flota.manager.homes.preflight.bind_sources import CheckTask
from flota.manager.operations.admission.image_volumes import paths_with_own_files
from flota.manager.store import Store
from flota.specs.constraints import placement_selects
from flota.specs.findings import Finding, by_severity
from flota.specs.messages.diagnostics import read_field, setting
from flota.specs.nodes.node_names import node_name
from flota.specs.task_states import is_replica, is_wanted
from flota.specs.volumes.swaps import summarized, swapped_volumes
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.reboots_pb2 import MaintenancePlan, PlannedTask
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability


async def of_update(
    store: Store, clock: Clock, node: Node, spec: NodeSpec, facts: Facts, check: CheckTask | None
) -> list[Finding]:
    """Check a new spec before it is stored."""
    findings: list[Finding] = []
    with checking("the effects on the node's tasks", findings.append):
        findings += await _of_update(store, clock, node, spec, facts, check)
    return findings


async def _of_update(
    store: Store, clock: Clock, node: Node, spec: NodeSpec, facts: Facts, check: CheckTask | None
) -> list[Finding]:
    changed = copy.deepcopy(node)
    changed.spec.CopyFrom(spec)
    tasks = [(service, task) for service, task in tasks_on(node, store) if is_wanted(task)]
    swaps = summarized(
        f"service {service.spec.annotations.name}: {swap}"
        for service, task in tasks
        for swap in swapped_volumes(task, node, task, changed)
    )
    findings = [Finding(swap, remedy="to keep the data, restore the label") for swap in swaps]
    if tasks and node.spec.availability != spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN:
        plan = await plan_drain(store, clock, node, facts)
        return by_severity([*findings, *await of_drain(store, node, plan, check)])
    for service, task in tasks:
        if placement_selects(service.spec, node) and not placement_selects(service.spec, changed):
            findings += _of_eviction(store, service, task, node)
            await asyncio.sleep(0)
    return by_severity(findings)


async def of_drain(store: Store, node: Node, plan: MaintenancePlan, check: CheckTask | None) -> list[Finding]:
    """Return the findings in the plan of a drain, after correcting it with the nodes' answers."""
    findings: list[Finding] = []
    if check is not None:
        findings += await drain_sources.correct(plan, node, store, check)
    remedy = f"keep {node_name(node)} active"
    for planned in plan.tasks:
        service, task = store.services.get(planned.service_id), store.tasks.get(planned.task_id)
        # A drain is expected to stop the tasks of global services.
        if service is None or task is None or (is_replica(task) and not task.slot):
            continue
        if planned.outcome == PlannedTask.OUTCOME_STOPS:
            findings.append(
                Finding(f"task {planned.name} does not move: {planned.reason}", remedy=f"{remedy} until it ends")
            )
            continue
        if planned.outcome == PlannedTask.OUTCOME_NO_ROOM:
            text = f"no other node can take task {planned.name}: " + read_field(planned, "reason")
            findings.append(Finding(text, remedy=f"{remedy} until one can"))
        else:
            findings += _about(service, interruptions.of_move(store, service))
        if _has_other_node(store, service, task):
            findings += _about(service, data.left_behind(store, service.spec, task, node))
        await asyncio.sleep(0)
    return by_severity(findings)


async def of_reboot(store: Store, node: Node, plan: MaintenancePlan) -> list[Finding]:
    """Return the data that a reboot loses. It replaces every task, including those that stay on the node."""
    findings: list[Finding] = []
    outcomes = {planned.task_id: planned.outcome for planned in plan.tasks}
    with checking("the effects on the node's tasks", findings.append):
        for service, task in list(tasks_on(node, store)):
            if outcomes.get(task.id) == PlannedTask.OUTCOME_MOVES:
                findings += _about(service, data.left_behind(store, service.spec, task, node))
            elif outcomes.get(task.id) == PlannedTask.OUTCOME_AWAY:
                findings += _about(service, data.replaced_in_place(task))
            await asyncio.sleep(0)
    return by_severity(findings)


async def of_removal(store: Store, node: Node, tasks: list[tuple[Service, Task]]) -> list[Finding]:
    """Check the removal of a node that had these tasks."""
    findings: list[Finding] = []
    with checking("the effects on the node's tasks", findings.append):
        findings += await _of_removal(store, node, tasks)
    return findings


async def _of_removal(store: Store, node: Node, tasks: list[tuple[Service, Task]]) -> list[Finding]:
    findings: list[Finding] = []
    # A machine that has joined again under its hostname takes its volumes over.
    successors = (other for other in store.nodes if other.id != node.id and node_name(other) == node_name(node))
    taken_over = {volume.name for other in successors for volume in other.description.volumes}
    if names := sorted({home.name for home in store.volume_homes if home.node_id == node.id} - taken_over):
        text = f"volume {', '.join(names)} stays on {node_name(node)}"
        tasks_page = setting("`flota service ps SERVICE`", "the service's page")
        findings.append(Finding(text, remedy=tasks_page + " shows which tasks wait for it"))
    for service in store.services:
        holder = image_volumes.holder_of(service, store)
        is_here = holder is not None and holder.node_id == node.id
        for path in paths_with_own_files(store, service) if is_here else ():
            text = f"its files in its image's VOLUME {path} stay on {node_name(node)}"
            lost_after = setting("--lost-after", "x-flota.lost_after")
            remedy = "to start it without them, give it its own " + lost_after + ", or an unnamed volume there"
            findings += _about(service, [Finding(text, remedy=remedy)])
    for service, task in tasks:
        if is_wanted(task) and not image_volumes.bindings(task, store):
            # A constraint to a removed node would not help.
            findings += (finding.but(remedy="") for finding in _of_eviction(store, service, task, node))
            await asyncio.sleep(0)
    return by_severity(findings)


def _of_eviction(store: Store, service: Service, task: Task, node: Node) -> Iterator[Finding]:
    if not (is_replica(task) and task.slot):
        return
    if _has_other_node(store, service, task):
        yield from _about(service, data.left_behind(store, service.spec, task, node))
        yield from _about(service, interruptions.of_move(store, service))
    else:
        text = f"no other node can take task {short_name(task)}: only {node_name(node)} matches its placement"
        yield Finding(text, remedy="change the constraints of its service, or label another node")


def _has_other_node(store: Store, service: Service, task: Task) -> bool:
    replacement = next_task(service, task.slot, task.node_id)
    return any(other.id != task.node_id and not why_excluded(replacement, other, store) for other in store.nodes)


def _about(service: Service, findings: Iterable[Finding]) -> Iterator[Finding]:
    return (finding.but(service=service.spec.annotations.name) for finding in findings)
