"""Corrects the plan of a drain, which assumes that every node shares the bind sources of the tasks that move."""

import asyncio
from collections import defaultdict

from flota.manager.eligibility.eligibility import next_task, why_excluded
from flota.manager.eligibility.nodes import is_available
from flota.manager.homes.placement import bind_homes, homes
from flota.manager.homes.placement.task_data import missing_on
from flota.manager.homes.preflight.bind_sources import MAX_NODES, CheckTask, ask
from flota.manager.homes.preflight.forecast import listed
from flota.manager.homes.preflight.source_survey import is_within
from flota.manager.store import ReadTables
from flota.specs.access.ownership import STACK
from flota.specs.findings import Finding
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes.claims import claims_of
from flota.specs.volumes.host_paths import required_sources
from flota.v1.objects_pb2 import Node, Task
from flota.v1.reboots_pb2 import MaintenancePlan, PlannedTask


async def correct(plan: MaintenancePlan, drained: Node, tables: ReadTables, check: CheckTask) -> list[Finding]:
    """Change the outcomes of tasks whose target lacks a source. Return findings for what could not be checked."""
    moving: dict[str, list[PlannedTask]] = defaultdict(list)
    for planned in plan.tasks:
        if planned.outcome == PlannedTask.OUTCOME_MOVES:
            moving[planned.service_id].append(planned)
    available = [node for node in tables.nodes if node.id != drained.id and is_available(node)]
    checks = []
    for service in filter(None, map(tables.services.get, moving)):
        task = tables.tasks.get(moving[service.id][0].task_id) or next_task(service)
        sources = required_sources(service.spec.task.container.mounts)
        if sources := sources | {home.path for home in bind_homes.homes_of(task, tables)}:
            nodes = [node for node in available if not why_excluded(task, node, tables)]
            checks.append((moving[service.id], task, sources, nodes, tables, check))
            await asyncio.sleep(0)
    return list(filter(None, await asyncio.gather(*(_correct(*arguments) for arguments in checks))))


async def _correct(
    tasks: list[PlannedTask], task: Task, sources: set[str], nodes: list[Node], tables: ReadTables, check: CheckTask
) -> Finding | None:
    answers = await ask(nodes[:MAX_NODES], sources, check)
    carried = homes.homes_of(task, tables)
    suitable = [
        one
        for one in answers.having
        if not missing_on(one, task, tables, carried=carried, shared=answers.shared[one.id])
    ]
    paths = ", ".join(sorted(sources))
    if not suitable and (unknown := [*answers.silent, *nodes[MAX_NODES:]]):
        return Finding(f"could not check the bind source {paths} on {listed(unknown)}")
    unsuitable = {node_name(node) for node in (*answers.lacking, *answers.having) if node not in suitable}
    for planned in tasks:
        if not suitable:
            planned.outcome = PlannedTask.OUTCOME_NO_ROOM
            planned.target = ""
            planned.reason = f"no suitable node (none {'shares' if answers.having else 'has'} the bind source {paths})"
        elif planned.target in unsuitable:
            planned.target = min(map(node_name, suitable))
    return None if suitable or claims_of(task).written else _of_project(task, sources, tables)


def _of_project(task: Task, sources: set[str], tables: ReadTables) -> Finding | None:
    """Name the way out for a task that only the files of its project tie to the node."""
    stack = tables.stacks.by_name(task.service_annotations.labels.get(STACK, ""))
    if stack is None or not (folder := stack.origin.folder) or not all(is_within(one, folder) for one in sources):
        return None
    remedy = "to let it run on any node, deploy its stack once with --ship-files"
    written = (claims_of(one).binds.written for one in tables.services.by("stack", stack.name))
    # That option replaces all relative mounts of the stack, and is refused for a folder with data.
    if any(is_within(claim.source, folder) for claims in written for claim in claims):
        remedy = "to let it run on another node, copy those files to the same path there"
    text = f"it waits for the node that has {', '.join(sorted(sources))}"
    return Finding(text, remedy=remedy, service=task.service_annotations.name)
