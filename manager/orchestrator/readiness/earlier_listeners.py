"""Finds the ports on which a service's earlier tasks have listened. Pure.

A new task stores the result (`Task.earlier_listeners`), so that it outlasts the task history. It delays no task and
fails no update: only the problem `service-not-listening` reads it.
"""

from collections.abc import Collection, Sequence

from flota.specs.networks.listening_ports import EPHEMERAL_PORTS, UDP, exposed_ports, reported_ports, tcp_ports
from flota.specs.services.service_tasks import is_another, place_of
from flota.specs.sort_keys import slot_order
from flota.v1.objects_pb2 import EarlierListeners, Service, Task
from flota.v1.specs_pb2 import TaskSpec


def earlier_listeners(service: Service, task: Task, tasks: Collection[Task]) -> EarlierListeners | None:
    """Return the listeners that came before a task: those of its own version, or else those of the previous one."""
    found = _last_listeners(service, task, tasks)
    if found is None:
        return None
    # Nodes do not report a UDP port once it is unpublished.
    ports = [port for port in found.ports if port < UDP or port in exposed_ports(task)]
    if not found.has_shared_ports:
        ports = [port for port in ports if port not in EPHEMERAL_PORTS]
    if not ports:
        return None
    has_shared_ports = any(port in EPHEMERAL_PORTS for port in ports)
    return EarlierListeners(ports=ports, spec_version=found.spec_version, has_shared_ports=has_shared_ports)


def _last_listeners(service: Service, task: Task, tasks: Collection[Task]) -> EarlierListeners | None:
    if not any(_open_ports(other) or other.HasField("earlier_listeners") for other in tasks):
        return None
    oldest_first = sorted(tasks, key=slot_order)
    own = _of_version(task.spec, oldest_first)
    # A port of only some replicas may be a debugger's, which a restart closes.
    if _has_listened_in_each_slot(own) and (listeners := _listeners(own, tasks)):
        return listeners
    if listeners := _handed_on(own, tasks):
        return listeners
    previous = _of_previous_version(service, task, oldest_first)
    return _listeners(previous, tasks) or _handed_on(previous, tasks)


def listeners_to_store(service: Service, task: Task, tasks: Collection[Task]) -> EarlierListeners | None:
    """Return the value of a new task's `earlier_listeners`."""
    listeners = earlier_listeners(service, task, tasks)
    if listeners is not None and (earlier := _of_earlier_versions(service, task, tasks)).ports:
        listeners.of_earlier_versions.CopyFrom(earlier)
    return listeners


def dropped_ports(task: Task, live: Collection[Task], tasks: Collection[Task]) -> set[int]:
    """Return the unpublished ports of the versions before that of `task` which no task in `live` has open."""
    earlier = task.earlier_listeners.of_earlier_versions
    dropped = set(earlier.ports).difference(exposed_ports(task), *map(_open_ports, live))
    if dropped and any(
        other.spec_version == earlier.spec_version and reported_ports(other.status.container) for other in tasks
    ):
        # The last poll before a stop may have shown that a port had lapsed.
        dropped &= set[int]().union(*map(_open_ports, tasks))
    return dropped


def _of_earlier_versions(service: Service, task: Task, tasks: Collection[Task]) -> EarlierListeners:
    """Return the unpublished ports of all replicas of the previous version, and those that it had dropped itself."""
    oldest_first = sorted(tasks, key=slot_order)
    for other in reversed(_of_version(task.spec, oldest_first)):
        if other.HasField("earlier_listeners"):
            return other.earlier_listeners.of_earlier_versions
    previous = _of_previous_version(service, task, oldest_first)
    if not previous:
        return EarlierListeners()
    last = previous[-1]
    found = _listeners(previous, tasks) if _has_listened_in_each_slot(previous) else None
    common = set(tcp_ports(found.ports)) - exposed_ports(last) if found is not None else set()
    dropped = dropped_ports(last, previous, tasks)
    version = last.earlier_listeners.of_earlier_versions.spec_version if dropped else last.spec_version
    return EarlierListeners(ports=sorted(common | dropped), spec_version=version)


def lasting_ports(replicas: Sequence[Task], tasks: Collection[Task]) -> set[int]:
    """Return the ports that the replicas have in common, without those that the kernel may have chosen at random.

    A second replica or version does not get the same ephemeral port by chance.
    """
    common = set.intersection(*map(_open_ports, replicas))
    if len({place_of(task) for task in replicas}) > 1:
        return common
    others = (task for task in tasks if task.spec_version != replicas[0].spec_version)
    shared = set[int]().union(*map(_open_ports, others))
    return {port for port in common if port not in EPHEMERAL_PORTS or port in shared}


def _open_ports(task: Task) -> set[int]:
    """Return the ports that a task has open, or had at its end."""
    container = task.status.container
    return set() if container.stopped_listening else reported_ports(container)


def _of_version(spec: TaskSpec, tasks: Sequence[Task]) -> list[Task]:
    specs = {task.spec_version.index: task.spec for task in tasks}
    same = {index for index, other in specs.items() if not is_another(other, spec)}
    return [task for task in tasks if task.spec_version.index in same]


def _of_previous_version(service: Service, task: Task, tasks: Sequence[Task]) -> list[Task]:
    """Return the tasks of the version that the task's update has replaced.

    A rollback restores a lower spec version, and so expects nothing of the version that it has left.
    """
    earlier = [other for other in tasks if other.spec_version.index < task.spec_version.index]
    if not earlier:
        return []
    spec = service.previous_spec.task if service.HasField("previous_spec") else earlier[-1].spec
    return _of_version(spec, earlier) if is_another(spec, task.spec) else []


def _has_listened_in_each_slot(version: Sequence[Task]) -> bool:
    started = {place_of(task) for task in version if task.HasField("running_since")}
    return started <= {place_of(task) for task in version if _open_ports(task)}


def _listeners(version: Sequence[Task], tasks: Collection[Task]) -> EarlierListeners | None:
    """Return the lasting ports that the last listening task of each slot had in common with the others."""
    listening = [task for task in version if _open_ports(task)]
    if not listening:
        return None
    last_of_each_slot = {place_of(task): task for task in listening}
    common = lasting_ports(list(last_of_each_slot.values()), tasks)
    if not common:
        return None
    return EarlierListeners(ports=sorted(common), spec_version=listening[-1].spec_version, has_shared_ports=True)


def _handed_on(version: Sequence[Task], tasks: Collection[Task]) -> EarlierListeners | None:
    """Return what the version's newest task has stored, unless those listeners have closed their ports since."""
    if not version or not version[-1].HasField("earlier_listeners"):
        return None
    stored = version[-1].earlier_listeners
    listeners = [task for task in tasks if task.spec_version == stored.spec_version]
    has_closed = any(task.status.container.stopped_listening for task in listeners)
    return None if has_closed and not any(map(_open_ports, listeners)) else stored
