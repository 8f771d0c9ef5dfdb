"""Corrects the plan of a drain, which assumes that every node has the bind sources of the tasks that move."""

import asyncio
from collections import defaultdict

from flota.manager.eligibility.eligibility import next_task, why_excluded
from flota.manager.eligibility.nodes import is_available
from flota.manager.homes.preflight.bind_sources import MAX_NODES, CheckTask, ask
from flota.manager.homes.preflight.forecast import listed
from flota.manager.store import ReadTables
from flota.specs.findings import Finding
from flota.specs.node_names import node_name
from flota.specs.volumes.writers import required_sources
from flota.v1.objects_pb2 import Node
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
        if sources := required_sources(service.spec.task.container.mounts):
            task = tables.tasks.get(moving[service.id][0].task_id) or next_task(service)
            nodes = [node for node in available if not why_excluded(task, node, tables)]
            checks.append((moving[service.id], sources, nodes, check))
            await asyncio.sleep(0)
    return list(filter(None, await asyncio.gather(*(_correct(*arguments) for arguments in checks))))


async def _correct(tasks: list[PlannedTask], sources: set[str], nodes: list[Node], check: CheckTask) -> Finding | None:
    answers = await ask(nodes[:MAX_NODES], sources, check)
    paths = ", ".join(sorted(sources))
    if not answers.having and (unknown := [*answers.silent, *nodes[MAX_NODES:]]):
        return Finding(f"could not check the bind source {paths} on {listed(unknown)}")
    lacking = set(map(node_name, answers.lacking))
    for planned in tasks:
        if not answers.having:
            planned.outcome = PlannedTask.OUTCOME_NO_ROOM
            planned.target = ""
            planned.reason = f"no suitable node (none has the bind source {paths})"
        elif planned.target in lacking:
            planned.target = min(map(node_name, answers.having))
    return None
