"""Lets an update reach enough members of a broken cluster to form a quorum. Pure.

A new task may start only once it has found a peer, so waiting for it would keep the fix from the slots that are down.
"""

from collections.abc import Iterable

from flota.manager.clocks.clock import seconds
from flota.manager.orchestrator.model.decisions import Decision, Slot, World
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.update.verdicts import may_have_exited_by_design
from flota.specs.networks.listening_ports import has_open_target
from flota.specs.rollout.lifecycle import Phase, awaits_ports, classify, is_last_resort, is_started_and_healthy
from flota.specs.rollout.monitoring import is_crash_looping, launched_at, ran_since, stopped_at
from flota.specs.rollout.serving import runs_without_serving
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Service, Task

# Seconds in which a replica that fails during an update may come back with its own version.
_RECOVERY_TIME = 60.0
# The same for a replica that ended a long run just before the update.
_RESTART_TIME = 15.0
# Seconds that the report of a failure may need to reach the leader.
_REPORT_DELAY = 1.0


def may_seek_peers(task: Task, slots: Iterable[Slot], plan: UpdatePlan, world: World, decision: Decision) -> bool:
    """Whether a new task waits for ports or, while no replica is ready, for its health check."""
    if runs_without_serving(task):
        return decision.has_passed(ran_since(task) + max(plan.trial, plan.delay), world)
    if classify(task) is not Phase.STARTING or not task.status.container.pid:
        return False
    phases = (classify(other, world.node(other.node_id)) for slot in slots for other in slot.live)
    may_need_peers = awaits_ports(task) or Phase.READY not in phases
    return may_need_peers and decision.has_passed(launched_at(task) + plan.delay, world)


def may_join(slot: Slot, seekers: Iterable[Task], plan: UpdatePlan, world: World, decision: Decision) -> bool:
    """Whether a slot that is down may get the version of the tasks that seek peers.

    A slot that has not crashed may only be slow to start, so it is kept from a version that crashes within the monitor
    time. A task that waits for ports counts as running in Docker Swarm, which would go on too.
    """
    if any(classify(task) is Phase.FAILED for task in slot.tasks[-2:]):
        return True
    return any(awaits_ports(task) or decision.has_passed(launched_at(task) + plan.trial, world) for task in seekers)


def is_down(service: Service, slot: Slot, world: World, decision: Decision) -> bool:
    """Whether the slot answers no client, and is not about to."""
    if any(map(_may_answer, slot.live)):
        return False
    since = max((stopped_at(task) for task in slot.tasks if task.HasField("running_since")), default=0.0)
    failed_earlier = since < seconds(service.update_status.started_at) + _REPORT_DELAY
    if _is_between_runs(slot):
        return decision.has_passed(since + (_RESTART_TIME if failed_earlier else _RECOVERY_TIME), world)
    if failed_earlier or is_crash_looping(slot.newest, slot.tasks, world.now):
        return True
    return decision.has_passed(since + _RECOVERY_TIME, world)


def _may_answer(task: Task) -> bool:
    return (is_started_and_healthy(task) and not runs_without_serving(task)) or (
        is_last_resort(task) and has_open_target(task)
    )


def _is_between_runs(slot: Slot) -> bool:
    """Whether the slot may only be restarting a server that exits by design."""
    last = next(filter(is_terminal, reversed(slot.tasks)), None)
    return last is not None and may_have_exited_by_design(last)
