"""Says which replicas serve, and which are expected to. Pure.

A task serves while it listens on a published or routed port. Each task hands its slot's served ports on to the next
one, so a version that never opens them cannot make that normal. A passive slot has none.
"""

from collections.abc import Collection, Iterable

from flota.specs.defaults import MONITOR_SECONDS
from flota.specs.networks.listening_ports import exposed_ports, has_open_target, reported_ports
from flota.specs.rollout.lifecycle import Phase, classify, is_started_and_healthy, runs_or_will_run
from flota.specs.rollout.monitoring import ran_for, seconds_of
from flota.specs.rollout.updates import is_open
from flota.specs.services.service_tasks import is_another
from flota.v1.objects_pb2 import Service, Task
from flota.v1.specs_pb2 import ServiceSpec


def has_served(task: Task) -> bool:
    """Whether the task has opened a port that its slot served or, without such ports, any published or routed one."""
    if expected := _expected_ports(task):
        return not expected.isdisjoint(reported_ports(task.status.container))
    return has_open_target(task)


def is_serving(task: Task) -> bool:
    return runs_or_will_run(task) and has_served(task) and classify(task) is not Phase.PORTS_CLOSED


def has_yet_to_serve(task: Task) -> bool:
    """Whether the task's slot has served ports, and the task has opened none of them."""
    return bool(_expected_ports(task)) and not has_served(task)


def runs_without_serving(task: Task) -> bool:
    """Whether the task has yet to serve, and has started because it had no wait for that or the wait has timed out.

    Any other task that starts without its ports is on a node that cannot report them.
    """
    if not task.served_ports or not is_started_and_healthy(task) or has_served(task):
        return False
    return task.status.container.listen_timed_out or not awaits_served_ports(task)


def awaits_served_ports(task: Task) -> bool:
    return not _expected_ports(task).isdisjoint(task.awaited_ports)


def is_passive(task: Task) -> bool:
    """Whether the task does not serve, and is not expected to. An early end does not show that."""
    if _expected_ports(task) or has_open_target(task):
        return False
    return task.passive or is_started_and_healthy(task) or (ran_for(task) or 0.0) >= MONITOR_SECONDS


def served_ports(task: Task) -> set[int]:
    """Return the ports that the next task in this one's slot is expected to open."""
    return reported_ports(task.status.container) & exposed_ports(task) if has_served(task) else _expected_ports(task)


def ports_served_by_version(service: Service, tasks: Iterable[Task]) -> set[int]:
    """Return the ports that tasks of one version have served. What ended before an open update does not count."""
    began = seconds_of(service.update_status.started_at) if is_open(service) else 0.0
    ports: set[int] = set()
    for task in tasks:
        if has_served(task) and (runs_or_will_run(task) or seconds_of(task.meta.created_at) >= began):
            ports |= reported_ports(task.status.container)
    return ports


def completed_spec(service: Service) -> ServiceSpec | None:
    """Return the last version that has completed its update, if that is known."""
    status = service.update_status
    is_changing = not status.HasField("completed_at") if status.state else service.standing != Service.STANDING_PROVEN
    if is_changing and service.HasField("previous_spec") and service.previous_standing == Service.STANDING_PROVEN:
        return service.previous_spec
    return service.spec if not is_changing or service.standing == Service.STANDING_PROVEN else None


def of_completed_version(service: Service, tasks: Collection[Task]) -> list[Task]:
    """Return the tasks of the last version that has completed its update. Only they show what is normal."""
    spec = completed_spec(service)
    if spec is None:
        return []
    return [task for task in tasks if task.spec == spec.task or not is_another(task.spec, spec.task)]


def _expected_ports(task: Task) -> set[int]:
    if task.must_listen and not task.served_ports and not task.declares_ports:
        # Leaders before 0.7.0 set no `served_ports`.
        return exposed_ports(task).intersection(task.awaited_ports)
    return set(task.served_ports)
