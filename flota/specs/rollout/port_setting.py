"""How `--wait-for-ports` carries over to other versions of a service, and how messages point to it. Pure."""

from flota.specs.ownership import STACK
from flota.specs.rollout.lifecycle import Phase, classify, is_paced_by_ports
from flota.specs.syntax.wait_for_ports import declared_ports, ports_text
from flota.v1.listening_ports import exposed_ports, reported_ports, retargeted
from flota.v1.objects_pb2 import Task
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.target_ports import target_ports_of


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


def override_hint(task: Task) -> str:
    """Return a remark with the command that ends a task's wait for guessed ports; empty if they are no guess."""
    if task.declares_ports:
        return ""
    # All replicas have had these ports open, so none of them is passive.
    shared = exposed_ports(task).intersection(task.awaited_ports, reported_ports(task.status.container))
    are_open = is_paced_by_ports(task) or classify(task) in (Phase.READY, Phase.ON_TRIAL)
    value = ports_text(shared if are_open else ())
    service = task.service_annotations
    hint = f"if it need not listen there: flota service update --wait-for-ports {value} {service.name}"
    if STACK in service.labels:
        line = f'"{value}"' if "," in value else value
        hint += f"; in the stack's file: x-flota: {{wait_for_ports: {line}}}"
    return f" ({hint})"
