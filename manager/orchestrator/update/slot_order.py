"""The order in which an update replaces slots: the least reliable first. Pure.

A newer spec therefore first takes over the slots that a superseded update was changing.
"""

from typing import NamedTuple

from flota.manager.orchestrator.model.decisions import Slot, World
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.supervision.slots import has_ended
from flota.manager.orchestrator.update.verdicts import is_unproven
from flota.manager.reports.availability import availability
from flota.specs.rollout import serving
from flota.specs.rollout.lifecycle import Phase, classify, is_started_and_wanted
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.v1.types_pb2 import NodeAvailability


class Rank(NamedTuple):
    """A slot's place in an update. False sorts first, and an earlier field outranks the later ones."""

    # Passive slots go first, or an old task would take over from the active one.
    has_served_ports: bool
    has_healthy_task: bool
    # Its task has neither terminated, nor has to leave its node.
    keeps_its_task: bool
    is_serving: bool
    # A task in a crash loop runs part of the time. If it counted as reliable, each new bad version could replace a
    # healthy replica instead of the crashing one.
    is_reliable: bool
    # A paused node takes no new task.
    is_on_paused_node: bool
    has_run_long: bool


def rank_of(slot: Slot, plan: UpdatePlan, world: World) -> Rank:
    """Return the slot's sort key."""
    task = slot.live[0]
    node = world.node(task.node_id)
    running = list(filter(is_started_and_wanted, slot.live))
    recent = [other for other in running if is_unproven(other, max(plan.monitor, STABLE_AFTER), world.now)]
    has_fault = any(classify(other) in (Phase.UNHEALTHY, Phase.PORTS_CLOSED) for other in running)
    has_restarted = any(other.restarts.attempts for other in recent)
    return Rank(
        has_served_ports=not task.declares_ports and any(map(serving.served_ports, slot.live)),
        has_healthy_task=slot.has_healthy_task,
        keeps_its_task=not has_ended(task, world),
        is_serving=any(map(serving.is_serving, slot.live)),
        is_reliable=not has_fault and not has_restarted,
        is_on_paused_node=node is not None and availability(node) == NodeAvailability.NODE_AVAILABILITY_PAUSE,
        has_run_long=not recent,
    )
