"""Sets the ports on which a task has to listen to be ready. Pure.

They follow from the service's `wait_for_ports`:

    none        no port
    80,53/udp   these ports, at the task's start and from then on
    auto        the result of `guess_ports`, which later reports may correct

Only this module uses guess/. The worker does the waiting (worker/tasks/readiness/).
"""

import copy
from collections.abc import Collection, Iterator

from flota.manager.orchestrator.model.decisions import Decision, World
from flota.manager.orchestrator.readiness.earlier_listeners import listeners_to_store
from flota.manager.orchestrator.readiness.guess import passive_replicas
from flota.manager.orchestrator.readiness.guess.ports import guess_ports
from flota.manager.orchestrator.readiness.ipv4_ports import ipv4_ports
from flota.manager.store import tasks_of
from flota.specs.networks.listening_ports import exposed_ports
from flota.specs.rollout import updates
from flota.specs.rollout.lifecycle import runs_or_will_run
from flota.specs.rollout.port_setting import for_version, targets_of
from flota.specs.syntax.wait_for_ports import declared_ports
from flota.specs.task_states import REPLICAS, is_release
from flota.v1.objects_pb2 import Service, Task


def set_ports(task: Task, service: Service, world: World) -> None:
    """Set the port fields of a new task. `service` may have the spec of an earlier version."""
    # Declared ports need the guess too: it has the target ports of the task's version.
    guess = guess_ports(service, task, world)
    task.target_ports.clear()
    task.MergeFrom(guess)
    stored = world.tables.services.get(service.id) or service
    task.MergeFrom(_from_earlier_tasks(task, stored, world))
    if (ports := declared_ports(stored.spec.wait_for_ports)) is not None:
        _declare(task, for_version(ports, targets_of(stored.spec), exposed_ports(task)), stored, world)


def amendments(service: Service, tasks: Collection[Task], world: World, decision: Decision) -> Iterator[Task]:
    """Yield a changed copy of each task whose ports no longer agree with the setting, or with the guess."""
    live = [task for task in tasks if runs_or_will_run(task) and not is_release(task)]
    ports = declared_ports(service.spec.wait_for_ports)
    if ports is None:
        yield from (_without_ports(copy.deepcopy(task)) for task in live if task.declares_ports)
        yield from passive_replicas.amendments(service, tasks, world, decision)
        return
    targets = targets_of(service.spec)
    for task in live:
        is_current = task.spec_version == service.spec_version
        own = ports if is_current or not ports else for_version(ports, targets, exposed_ports(task))
        if not task.declares_ports or own != set(task.awaited_ports):
            yield _declare(copy.deepcopy(task), own, service, world)


def is_news(old: Task, new: Task) -> bool:
    """Whether a task's change may call for amendments, or show that its version serves."""
    return passive_replicas.is_news(old, new)


def tasks_of_unknown_role(service: Service, world: World) -> set[str]:
    """Return the ids of the tasks that have yet to show whether they serve or are passive."""
    return passive_replicas.undecided(service, world)


def _from_earlier_tasks(task: Task, service: Service, world: World) -> Task:
    """Return a message with only the fields that record how the service has listened so far."""
    key = task.service_id, task.spec_version.index, task.spec.SerializeToString(deterministic=True)
    if key not in world.earlier_ports:
        tasks = tasks_of(world.tables, service.id, REPLICAS)
        listeners = None if service.spec.wait_for_ports else listeners_to_store(service, task, tasks)
        world.earlier_ports[key] = Task(ipv4_ports=ipv4_ports(task, tasks), earlier_listeners=listeners)
    return world.earlier_ports[key]


def _declare(task: Task, ports: set[int], service: Service, world: World) -> Task:
    _without_ports(task)
    task.declares_ports = True
    task.awaited_ports[:] = sorted(ports)
    if not ports:
        task.ClearField("ipv4_ports")
    # The list may name a port that only a later version has. The tasks of an earlier version must keep serving.
    is_earlier = updates.is_rolling_back(service) or updates.is_rolled_back(service) or world.is_outdated(service, task)
    task.must_listen = bool(ports) and not is_earlier
    task.listen_deadline = max(service.spec.update.deadline.seconds, service.spec.rollback.deadline.seconds, 0)
    return task


def _without_ports(task: Task) -> Task:
    for field in ("declares_ports", "awaited_ports", "must_listen", "predecessor_ports", "served_ports", "passive"):
        task.ClearField(field)
    task.ClearField("own_version_ports")
    return task
