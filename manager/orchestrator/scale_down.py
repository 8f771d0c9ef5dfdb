"""Chooses the slots to remove in a scale-down, least useful first. Pure."""

from collections import Counter

from flota.manager.orchestrator.slots import Slot, World, has_ended
from flota.manager.orchestrator.tasks import is_node_ready, serves
from flota.manager.volumes.bind_homes import paths_of, stored_home
from flota.manager.volumes.homes import local_volumes, own_home
from flota.specs.rollout.lifecycle import Phase, classify, is_unschedulable
from flota.specs.rollout.monitoring import ran_since
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import is_outdated
from flota.v1.objects_pb2 import Service, Task

# Task ranks, from most to least useful.
_SERVES, _LEAVES, _CRASHES, _UNREACHABLE, _STARTS, _ENDED, _NO_NODE = range(7)


def keep_order(service: Service, slots: list[Slot], world: World) -> list[Slot]:
    """Sort slots from most to least worth keeping.

    Among equally useful slots, tasks on nodes with more replicas are removed first, then outdated tasks, then higher
    slot numbers.
    """
    ranked = []
    for slot in slots:
        task = min(slot.live, key=lambda one: _use(one, world))
        ranked.append((_use(task, world), is_outdated(service, task, world.node(task.node_id)), slot, task.node_id))
    ranked.sort(key=lambda entry: (entry[0], entry[1], entry[2].key))
    copies: Counter[str] = Counter()
    order = []
    for use, _, slot, node_id in ranked:
        copies[node_id] += 1
        order.append((use, copies[node_id], slot))
    order.sort(key=lambda entry: entry[:2])
    kept = [slot for _, _, slot in order]
    # Keep the slot that is on its volume's node, so that scaling up and back down preserves a single replica's data.
    at_home = next((slot for slot in kept if any(_is_at_home(task, world) for task in slot.live)), None)
    return sorted(kept, key=lambda slot: slot is not at_home)


def _is_at_home(task: Task, world: World) -> bool:
    names = (name for name, mount in local_volumes(task, world.tables).items() if ".Task.Slot" not in mount.source)
    service = task.service_annotations.name
    paths = paths_of(task) & {mount.source for mount in task.spec.container.mounts}
    nodes = [home.node_id for name in names if (home := own_home(name, service, world.tables))]
    nodes += [bind.node_id for path in paths if (bind := stored_home(service, path, world.tables))]
    return task.node_id in nodes


def _use(task: Task, world: World) -> int:
    node = world.node(task.node_id)
    if node is None or is_unschedulable(task):
        return _NO_NODE
    if not serves(task):
        return _ENDED if has_ended(task, world) or task.restarts.short_runs else _STARTS
    if classify(task) is Phase.UNHEALTHY or not is_node_ready(node):
        return _UNREACHABLE
    if task.restarts.short_runs and world.now - ran_since(task) < STABLE_AFTER:
        return _CRASHES
    return _LEAVES if has_ended(task, world) else _SERVES
