"""Decides when a replica need not serve, because another replica of its version does. Pure.

Such a replica may listen only while it holds a lock, but it may also be slow to start.
"""

import copy
from collections.abc import Collection, Iterator

from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.readiness.guess.lapsed_ports import PortHistory, withdrawn_ports
from flota.specs.networks.listening_ports import SHORT_TIMEOUT, exposed_ports, reported_ports, retargeted
from flota.specs.rollout import serving
from flota.specs.rollout.lifecycle import (
    Phase,
    awaits_ports,
    classify,
    is_slow_to_listen,
    is_started_and_healthy,
    runs_or_will_run,
)
from flota.specs.rollout.monitoring import launched_at
from flota.specs.services.service_tasks import place_of
from flota.v1.objects_pb2 import Service, Task


def amendments(service: Service, tasks: Collection[Task], world: World, decision: Decision) -> Iterator[Task]:
    """Yield a changed copy of each task that has turned out to be passive or not, or whose wait may now time out."""
    yield from _following_predecessors(service, tasks, world)
    for task in _beside_serving_replicas(tasks, world):
        if not serving.awaits_served_ports(task) or _has_had_its_time(service, task, world, decision):
            changed = copy.deepcopy(task)
            changed.passive = True
            changed.must_listen = False
            changed.ClearField("served_ports")
            yield changed
        elif task.must_listen and is_slow_to_listen(task):
            changed = copy.deepcopy(task)
            changed.must_listen = False
            yield changed


def undecided(service: Service, world: World) -> set[str]:
    """Return the ids of the tasks that will serve, be passive or have ended within a minute."""
    tasks = _beside_serving_replicas(world.tables.tasks.by("service", service.id), world)
    launched = [
        task
        for task in tasks
        if is_started_and_healthy(task) or awaits_ports(task) or not serving.awaits_served_ports(task)
    ]
    return {task.id for task in serving.of_completed_version(service, launched)}


def is_news(old: Task, new: Task) -> bool:
    """Whether a task's change may show that a replica is passive, or whether a version serves."""
    if old.passive != new.passive or is_slow_to_listen(old) != is_slow_to_listen(new):
        return True
    if old.status.container.stopped_listening != new.status.container.stopped_listening:
        return True
    if reported_ports(new.status.container) < reported_ports(old.status.container):
        return True
    if reported_ports(old.status.container) == reported_ports(new.status.container):
        return False
    return serving.has_served(new) and (is_started_and_healthy(old) or not serving.awaits_served_ports(new))


def _following_predecessors(service: Service, tasks: Collection[Task], world: World) -> Iterator[Task]:
    """Correct each replacement by what its predecessor has reported since the replacement was created."""
    histories: dict[int, PortHistory] = {}

    def history_for(task: Task) -> PortHistory:
        if task.spec_version.index not in histories:
            histories[task.spec_version.index] = PortHistory(service, task, list(tasks))
        return histories[task.spec_version.index]

    for task in tasks:
        old = world.tables.tasks.get(task.replaces) if task.target_ports and runs_or_will_run(task) else None
        if old is None:
            continue
        changed = task
        if task.served_ports:
            if not serving.has_served(task) and withdrawn_ports(task, old):
                changed = history_for(task).without_lapsed_ports(task)
        elif not task.passive and serving.is_serving(old):
            served = serving.served_ports(history_for(task).without_lapsed_ports(old))
            if ports := retargeted(served, exposed_ports(old), exposed_ports(task)):
                changed = copy.deepcopy(task)
                changed.served_ports[:] = sorted(ports)
        seen = old.status.container
        is_behind = seen.front_port_lead > task.front_port_lead or not set(seen.late_ports).issubset(task.late_ports)
        if is_behind and not task.HasField("running_since"):
            changed = copy.deepcopy(changed)
            changed.front_port_lead = max(seen.front_port_lead, task.front_port_lead)
            changed.late_ports.update(seen.late_ports)
        if changed is not task:
            yield changed


def _beside_serving_replicas(tasks: Collection[Task], world: World) -> Iterator[Task]:
    """Yield the tasks that have yet to serve, while a task of their version serves in another slot."""
    waiting = [task for task in tasks if runs_or_will_run(task) and serving.has_yet_to_serve(task)]
    if not waiting:
        return
    # Two tasks of each spec version are enough to find one in another slot.
    servers: dict[int, list[Task]] = {}
    for task in tasks:
        same = servers.setdefault(task.spec_version.index, [])
        if len(same) < 2 and serving.is_serving(task) and classify(task, world.node(task.node_id)) is Phase.READY:
            same.append(task)
    for task in waiting:
        others = (other for same in servers.values() for other in same if place_of(other) != place_of(task))
        if any(other.spec == task.spec and other.target_ports == task.target_ports for other in others):
            yield task


def _has_had_its_time(service: Service, task: Task, world: World, decision: Decision) -> bool:
    if not serving.of_completed_version(service, [task]):
        return False
    return is_started_and_healthy(task) or (
        awaits_ports(task) and decision.has_passed(launched_at(task) + SHORT_TIMEOUT, world)
    )
