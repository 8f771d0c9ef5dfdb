"""Decides which services a rebalance may touch. Pure."""

from flota.manager.eligibility.quorums import peer_services
from flota.manager.homes.placement import homes
from flota.manager.orchestrator.supervision.lost_nodes.replacing import is_away
from flota.manager.orchestrator.supervision.relocation_policy import starts_first
from flota.manager.orchestrator.supervision.restart import stopping
from flota.manager.orchestrator.supervision.slots import by_slot
from flota.manager.store import ReadTables
from flota.specs.defaults import mode_of
from flota.specs.networks.network_options import keeps_address
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.rollout.updates import is_under_way
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_idle
from flota.specs.task_states import is_wanted
from flota.v1.objects_pb2 import Service, Task

_COMING = (Phase.PENDING, Phase.STANDBY, Phase.STARTING, Phase.ON_TRIAL)


def settled_tasks(service: Service, tables: ReadTables) -> list[Task]:
    """Return the replicas of a replicated service, if each slot has one ready task and nothing is changing."""
    if mode_of(service.spec) != "replicated" or is_idle(service):
        return []
    if is_under_way(service) or service.update_status.paused_by_user or service.gate.stage:
        return []
    tasks = tables.tasks.by("service", service.id)
    if stopping(tasks, tables.nodes.get):
        return []
    slots = by_slot(service, tasks, per_node=False).values()
    if not all(len(slot.live) == 1 and _is_ready(slot.live[0], tables) for slot in slots):
        return []
    replicas = sorted((slot.live[0] for slot in slots), key=lambda task: task.slot)
    # A failed update may leave tasks that need different nodes.
    needs = [(task.spec.placement.constraints, task.spec.resources.reservations) for task in replicas]
    return replicas if all(need == needs[0] for need in needs) else []


def _is_ready(task: Task, tables: ReadTables) -> bool:
    node = tables.nodes.get(task.node_id)
    return node is not None and classify(task, node) is Phase.READY and not is_away(node)


def is_moving(service: Service, tables: ReadTables) -> bool:
    """Whether a move of one of the service's tasks is under way."""
    for task in tables.tasks.by("service", service.id):
        if not task.moves or not is_wanted(task):
            continue
        if classify(task, tables.nodes.get(task.node_id)) in _COMING:
            return True
        old = tables.tasks.get(task.replaces)
        if old is not None and classify(old, tables.nodes.get(old.node_id)) is Phase.STOPPING:
            return True
    return False


def is_tied(task: Task, tables: ReadTables) -> bool:
    """Whether the task's data or address keeps it on its node."""
    return (
        any(map(keeps_address, task.spec.networks))
        or any(mount.volume_node_affinity for mount in task.spec.container.mounts)
        or homes.follows_volumes(task, tables)
    )


def own_volume(task: Task, tables: ReadTables, *, is_only_replica: bool = False) -> str:
    """Return a volume with which `volume move` would move this replica alone, or ""."""
    own = {name for name, mount in homes.local_volumes(task, tables).items() if ".Task.Slot" in mount.source}
    if is_only_replica:
        own |= {home.name for home in homes.homes_of(task, tables) if home.writers == [task.service_annotations.name]}
    if not own or any(binding.volume not in own for binding in homes.bindings(task, tables)):
        return ""
    return min((home.name for home in homes.homes_of(task, tables)), default="")


def would_go_down(service: Service, tables: ReadTables) -> bool:
    """Whether a move would stop the service's only replica before its replacement is ready, and it has no peer."""
    return replicas_of(service) == 1 and not starts_first(service) and not peer_services(service, tables)
