"""Prints the plan of a reboot or a drain, and follows reboots until they have ended."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

import grpc

from flota.client.errors import status_of
from flota.client.findings import findings_of
from flota.client.watch import Selector, View, watch_until
from flota.specs.findings import Finding
from flota.specs.messages.command_lines import shell_words
from flota.specs.nodes.node_names import node_name
from flota.specs.nodes.reboots import is_pending, phase_word
from flota.terminal.failures import CommandFailed
from flota.terminal.output.objects import print_data
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows
from flota.v1.reboots_pb2 import MaintenancePlan, NodeReboot, PlanMaintenanceRequest, PlannedTask
lazy from flota.terminal.session import Session
lazy from flota.v1.objects_pb2 import Node

# Seconds for the plans of all nodes together, before they are queued.
_CHECK_TIMEOUT = 15.0
_COLUMNS = (Column("Task", "TASK"), Column("Outcome", "OUTCOME"), Column("Detail", "DETAIL"))
_OUTCOMES = {
    PlannedTask.OUTCOME_MOVES: "moves to",
    PlannedTask.OUTCOME_NO_ROOM: "finds no room",
    PlannedTask.OUTCOME_AWAY: "is away",
    PlannedTask.OUTCOME_STOPS: "stops",
}


async def warn_of_reboots(session: Session, nodes: Sequence[Node]) -> None:
    """Print the findings of the reboots. A plan that fails or is late must not keep a node out of the queue."""
    plans: dict[str, MaintenancePlan] = {}
    with suppress(TimeoutError):
        async with asyncio.timeout(_CHECK_TIMEOUT):
            for node in nodes:
                with suppress(grpc.RpcError):
                    plans[node.id] = await session.control.PlanMaintenance(PlanMaintenanceRequest(node_id=node.id))
    _warn(session, plans.values())
    if unchecked := [node_name(node) for node in nodes if node.id not in plans]:
        more = f" and {len(unchecked) - 1} more" if len(unchecked) > 1 else ""
        text = f"could not check the effects of the reboot on the data of {unchecked[0]}{more}"
        session.warn(Finding(text, remedy=f"to see them: flota node reboot --dry-run {shell_words(unchecked[0])}"))


def _warn(session: Session, plans: Iterable[MaintenancePlan]) -> None:
    for finding in dict.fromkeys(finding for plan in plans for finding in findings_of(plan)):
        session.warn(finding)


async def print_plans(session: Session, nodes: Sequence[Node], *, drain: bool, form: str | None) -> None:
    """Print each node's plan, assuming that the others are up. Raises CommandFailed if a plan cannot run now."""
    plans = [
        (node, await session.control.PlanMaintenance(PlanMaintenanceRequest(node_id=node.id, drain=drain)))
        for node in nodes
    ]
    _warn(session, (plan for _, plan in plans))
    if form:
        print_data([_plan_data(node, plan) for node, plan in plans], form)
    else:
        for number, (node, plan) in enumerate(plans):
            if number:
                echo("")
            _print_plan(node, plan, drain)
    hindered = [
        node_name(node)
        for node, plan in plans
        if plan.refusal or plan.waits or any(one.outcome == PlannedTask.OUTCOME_NO_ROOM for one in plan.tasks)
    ]
    if hindered:
        raise CommandFailed(f"{', '.join(hindered)} cannot be {'emptied' if drain else 'rebooted'} now")


def _plan_data(node: Node, plan: MaintenancePlan) -> dict[str, object]:
    tasks = [
        {"Task": one.name, "Outcome": _OUTCOMES.get(one.outcome, ""), "Target": one.target, "Detail": one.reason}
        for one in plan.tasks
    ]
    return {
        "Node": node_name(node),
        "Tasks": tasks,
        "Quorum": plan.quorum,
        "Refusal": plan.refusal,
        "Waits": list(plan.waits),
    }


def _print_plan(node: Node, plan: MaintenancePlan, drain: bool) -> None:
    echo(f"{'Drain' if drain else 'Reboot'} of {node_name(node)}:")
    rows = [
        {
            "Task": one.name,
            "Outcome": f"{_OUTCOMES.get(one.outcome, '')} {one.target}".strip(),
            "Detail": one.reason,
        }
        for one in plan.tasks
    ]
    if rows:
        print_rows(_COLUMNS, rows)
    else:
        echo("It runs no tasks.")
    if plan.quorum:
        echo(f"{'If it is switched off' if drain else 'While it reboots'}, {plan.quorum}.")
    if plan.refusal:
        echo(f"It cannot be rebooted: {plan.refusal}.")
    for wait in () if plan.refusal else plan.waits:
        echo(f"The reboot would wait: {wait}.")


async def follow_reboots(session: Session, nodes: Sequence[Node], requests: Mapping[str, int], limit: float) -> None:
    """Print the progress until no node is pending. Raises CommandFailed unless all have rebooted and are back.

    The connected manager may be one of the nodes, so it may be unreachable for up to `limit` seconds.
    """
    shown: dict[str, str] = {}
    failures: dict[str, str] = {}
    left = {node.id: node_name(node) for node in nodes}
    time = asyncio.get_running_loop().time
    lost_at: float | None = None

    def is_over(view: View) -> bool:
        nonlocal lost_at
        lost_at = None
        for node_id, name in list(left.items()):
            node = view.nodes.get(node_id)
            if node is not None and node.reboot.request < requests[node_id]:
                continue
            line = "removed from the swarm" if node is None else _progress(node.reboot)
            if shown.get(node_id) != line:
                shown[node_id] = line
                echo(f"{name}: {line}")
            if node is None or not is_pending(node):
                del left[node_id]
                if node is None or node.reboot.phase != NodeReboot.PHASE_DONE:
                    failures[name] = line
        return not left

    while left:
        try:
            await watch_until(session, [Selector(kind="node")], is_over)
        except Exception as error:
            if status_of(error) != "UNAVAILABLE":
                raise
            if lost_at is None:
                lost_at = time()
                session.warn("no manager answers; the reboots continue without this command")
            elif time() > lost_at + limit:
                raise
    if failures:
        name, why = min(failures.items(), key=lambda one: not one[1].startswith("failed"))
        raise CommandFailed(f"{len(nodes) - len(failures)} of {len(nodes)} nodes were rebooted; {name}: {why}")


def _progress(reboot: NodeReboot) -> str:
    word = "rebooted, and back in service" if reboot.phase == NodeReboot.PHASE_DONE else phase_word(reboot)
    return f"{word}: {reboot.message}" if reboot.message else word
