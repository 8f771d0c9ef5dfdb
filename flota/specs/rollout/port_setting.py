"""How `--wait-for-ports` carries over to other versions of a service. Pure."""

from collections.abc import Iterable

from flota.specs.messages.diagnostics import Wording
from flota.specs.networks.listening_ports import exposed_ports, ports_in_words, reported_ports, retargeted
from flota.specs.networks.target_ports import target_ports_of
from flota.specs.rollout.port_hints import WAIT_FOR_PORTS
from flota.specs.services.service_tasks import is_another, place_of
from flota.specs.sort_keys import slot_order
from flota.specs.syntax.wait_for_ports import declared_ports, ports_text
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec


def targets_of(spec: ServiceSpec) -> set[int]:
    """Return the published and routed ports of a spec's tasks."""
    return exposed_ports(Task(target_ports=target_ports_of(spec)))


def for_version(ports: set[int], own_targets: set[int], targets: set[int]) -> set[int]:
    """Return the declared ports for another version, which may have other target ports."""
    return retargeted(ports, own_targets, targets) or ports


def keep_choice(target: ServiceSpec, current: ServiceSpec) -> None:
    """Give `target`, the spec to which a rollback returns, the setting of the current spec."""
    ports = declared_ports(current.wait_for_ports)
    if ports is None:
        target.wait_for_ports = current.wait_for_ports
    else:
        target.wait_for_ports = ports_text(for_version(ports, targets_of(current), targets_of(target)))


def keep_choice_after_failure(target: ServiceSpec, failed: ServiceSpec, replicas: Iterable[Task]) -> Wording:
    """Like `keep_choice`, but drop the listed ports that `target` neither lists nor has listened on.

    Returns a remark that names them, or "". A setting that the user has changed by itself during the update is already
    in `target`.
    """
    ports = for_version(declared_ports(failed.wait_for_ports) or set(), targets_of(failed), targets_of(target))
    own = declared_ports(target.wait_for_ports) or set()
    dropped = ports - own - _ports_of_version(target, replicas) if ports else set()
    if not dropped:
        keep_choice(target, failed)
        return ""
    if kept := ports - dropped:
        target.wait_for_ports = ports_text(own | kept)
    return (
        f"dropped {ports_in_words(dropped)} from " + WAIT_FOR_PORTS + ", as the restored version did not listen there"
    )


def _ports_of_version(spec: ServiceSpec, replicas: Iterable[Task]) -> set[int]:
    """Return the ports on which the version's last started task of every slot has listened."""
    started = sorted((task for task in replicas if task.HasField("running_since")), key=slot_order)
    last_of_each_slot = {place_of(task): task for task in started if not is_another(task.spec, spec.task)}
    containers = [task.status.container for task in last_of_each_slot.values()]
    if not containers or any(container.stopped_listening for container in containers):
        return set()
    return set.intersection(*map(reported_ports, containers))
