"""Chooses the slots to remove in a scale-down: the least useful first, then from the worst node. Pure."""

import heapq
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from itertools import islice

from flota.manager.clocks.time_slicing import do_at_once
from flota.manager.homes.placement.bind_homes import paths_of, stored_home
from flota.manager.homes.placement.homes import local_volumes, own_home
from flota.manager.orchestrator.model.decisions import Slot, World
from flota.manager.orchestrator.model.tasks import is_node_ready
from flota.manager.orchestrator.supervision.slots import has_ended
from flota.manager.scheduler.candidates import Zone
from flota.manager.scheduler.node_snapshot import NodeSnapshot
from flota.specs.rollout.lifecycle import Phase, classify, is_started_and_wanted
from flota.specs.rollout.monitoring import ran_since
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.volumes.writers import has_storage_per_slot
from flota.v1.objects_pb2 import Service, Task

# Task ranks, from most to least useful.
_SERVES, _LEAVES, _CRASHES, _UNREACHABLE, _STARTS, _ENDED, _NO_NODE = range(7)


def slots_to_remove(service: Service, slots: list[Slot], count: int, world: World) -> list[Slot]:
    """Return `count` of the live slots."""
    if count == len(slots):
        return slots
    if has_storage_per_slot(service.spec):
        # As in a StatefulSet, the user must know in advance which members to empty.
        return heapq.nlargest(count, slots, key=lambda slot: slot.newest.slot)
    by_number = {slot.key: slot for slot in slots}
    tasks = [min(slot.live, key=lambda task: _use(task, world)) for slot in slots]
    tasks.sort(key=lambda task: (_use(task, world), task.slot))
    # Keep a slot on its volume's node, so that scaling up and back down preserves a single replica's data.
    at_home = next((task for task in tasks if _is_at_home(task, world)), None)
    by_use: dict[int, list[Task]] = {}
    for task in tasks:
        if task is not at_home:
            by_use.setdefault(_use(task, world), []).append(task)
    order = _RemovalOrder(service, tasks, world)
    removed = (task for alike in reversed(by_use.values()) for task in order.worst_first(alike))
    return [by_number[task.slot] for task in islice(removed, count)]


class _RemovalOrder:
    """Orders equally useful tasks by the spread in the scores of their nodes (scheduler/score.py).

    The slot number breaks ties instead of the load, because DNS names, templates and commands refer to `SERVICE.1`.
    """

    def __init__(self, service: Service, tasks: list[Task], world: World) -> None:
        view = world.scheduler_view()
        if view is None:
            # A new leader's scheduler is still reading the store. Do without the tasks of other services.
            view = NodeSnapshot.empty(world.tables, world.rng)
            do_at_once(view.read(world.tables, world.tables.tasks.by("service", service.id)))
        self._view = view
        self._service_id = service.id
        self._outdated = {task.id for task in tasks if world.is_outdated(service, task)}
        model = next((task for task in tasks if task.id not in self._outdated), tasks[0])
        # The score for binpacking does not count the replicas on a node.
        self._scorer = view.placement.scorer(replace(view.demand_of(model), binpack=False), world.now)
        self._scorer.suppose_only(Counter(task.node_id for task in tasks))

    def worst_first(self, tasks: list[Task]) -> Iterator[Task]:
        """Yield the tasks. Each counts as removed when the next one is chosen."""
        on_node: dict[str, list[Task]] = {}
        for task in sorted(tasks, key=lambda task: (task.id in self._outdated, task.slot)):
            on_node.setdefault(task.node_id, []).append(task)
        by_zones: dict[tuple[Zone, ...], list[tuple[tuple[float, ...], str]]] = {}
        for node_id, node_slots in on_node.items():
            zones = tuple(self._scorer.candidates.zones.get(node_id, ()))
            heapq.heappush(by_zones.setdefault(zones, []), (self._key(node_slots[-1]), node_id))

        def key_of_worst(zones: tuple[Zone, ...]) -> tuple[float, ...]:
            is_followed, *rest = by_zones[zones][0][0]
            return is_followed, *(-self._scorer.in_zone[zone] for zone in zones), *rest

        while by_zones:
            zones = min(by_zones, key=key_of_worst)
            _, node_id = heapq.heappop(by_zones[zones])
            yield on_node[node_id].pop()
            self._scorer.suppose(node_id, -1)
            if on_node[node_id]:
                heapq.heappush(by_zones[zones], (self._key(on_node[node_id][-1]), node_id))
            elif not by_zones[zones]:
                del by_zones[zones]

    def _key(self, task: Task) -> tuple[float, ...]:
        """Return the task's sort key within its zone. The worst task sorts first."""
        is_current = task.id not in self._outdated
        info = self._view.nodes.nodes.get(task.node_id)
        if info is None:
            return False, 0, is_current, -task.slot
        score = self._scorer.score_in_place(info)
        is_followed = not score.replicas and self._view.affinities.has_followers(self._service_id, info.id)
        return is_followed, -score.replicas, is_current, -task.slot


def _is_at_home(task: Task, world: World) -> bool:
    names = (name for name, mount in local_volumes(task, world.tables).items() if ".Task.Slot" not in mount.source)
    service = task.service_annotations.name
    paths = paths_of(task, world.tables) & {mount.source for mount in task.spec.container.mounts}
    nodes = [home.node_id for name in names if (home := own_home(name, service, world.tables))]
    nodes += [bind.node_id for path in paths if (bind := stored_home(service, path, world.tables))]
    return task.node_id in nodes


def _use(task: Task, world: World) -> int:
    node = world.node(task.node_id)
    if node is None or classify(task) is Phase.UNSCHEDULABLE:
        return _NO_NODE
    if not is_started_and_wanted(task):
        return _ENDED if has_ended(task, world) or task.restarts.short_runs else _STARTS
    if classify(task, node) in (Phase.UNHEALTHY, Phase.PORTS_CLOSED) or not is_node_ready(node):
        return _UNREACHABLE
    if task.restarts.short_runs and world.now - ran_since(task) < STABLE_AFTER:
        return _CRASHES
    return _LEAVES if has_ended(task, world) else _SERVES
