"""Which slots go when a service has too many: first those that serve least. Pure."""

from collections import Counter

from flota.manager.orchestrator.slots import Slot, World, has_ended
from flota.manager.orchestrator.start_time import ran_since
from flota.manager.orchestrator.tasks import has_no_room, is_node_ready, serves
from flota.manager.volumes.homes import local_volumes, own_home
from flota.specs.services.restart_policy import STABLE_AFTER
from flota.specs.services.service_tasks import is_outdated
from flota.v1.objects_pb2 import Service, Task

# How much a task serves, most first.
_SERVES, _LEAVES, _CRASHES, _UNREACHABLE, _STARTS, _ENDED, _NO_NODE = range(7)


def keep_order(service: Service, slots: list[Slot], world: World) -> list[Slot]:
    """Slots in the order in which they are kept; the last ones go first.

    Among those that serve alike, the nth copy on a node goes before any (n-1)th, then outdated tasks before others,
    then higher numbers before lower ones.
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
    # A single replica that was scaled up, and is scaled down again, goes on with its data.
    at_home = next((slot for slot in kept if any(_is_at_home(task, world) for task in slot.live)), None)
    return sorted(kept, key=lambda slot: slot is not at_home)


def _is_at_home(task: Task, world: World) -> bool:
    names = (name for name, mount in local_volumes(task, world.tables).items() if ".Task.Slot" not in mount.source)
    homes = (own_home(name, task.service_annotations.name, world.tables) for name in names)
    return any(home is not None and home.node_id == task.node_id for home in homes)


def _use(task: Task, world: World) -> int:
    node = world.node(task.node_id)
    if node is None or has_no_room(task):
        return _NO_NODE
    if not serves(task):
        return _ENDED if has_ended(task, world) or task.restarts.short_runs else _STARTS
    if task.status.unready or not is_node_ready(node):
        return _UNREACHABLE
    if task.restarts.short_runs and world.now - ran_since(task) < STABLE_AFTER:
        return _CRASHES
    return _LEAVES if has_ended(task, world) else _SERVES
