"""Says what a user can do about a task that lacks a port. Pure.

A task that listens elsewhere shows a mistake in a setting or in the program, so its hint names what to correct. A task
that does not may hang, wait for a lock, or need no port. Only the user can tell, so its hint says what a command costs.
`tasks` are always stored tasks of the same service: they show which ports the program has had side by side.
"""

from collections.abc import Collection, Iterable

from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Diagnostic, Wording, flag, setting
from flota.specs.messages.error_reasons import Reason
from flota.specs.messages.status_phrases import causes_of
from flota.specs.networks.listening_ports import EPHEMERAL_PORTS, UDP, exposed_ports, ports_in_words, reported_ports
from flota.specs.rollout.lifecycle import Phase, classify, is_paced_by_ports
from flota.specs.syntax.wait_for_ports import ports_text
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import PortConfig

_FLAG = "--wait-for-ports"
WAIT_FOR_PORTS = setting(_FLAG, "x-flota.wait_for_ports")
_EFFECT = "to count it as ready and stop any old tasks"


def port_hint(task: Task, tasks: Iterable[Task]) -> Wording:
    """Return a remark on how to end a task's wait for ports; empty if it only has to open the listed ones."""
    hint = _correction(task, tasks) or _override(task)
    return " (" + hint + ")" if hint else ""


def port_commands(message: Diagnostic) -> list[str]:
    """Return the commands with which the hints in a message set the list of ports."""
    return [step.typed for step in message.steps if step.flag == _FLAG]


def listens_elsewhere(task: Task, tasks: Iterable[Task]) -> bool:
    """Whether the task's ports differ from the awaited ones in a way that stopping old tasks would not correct."""
    return bool(_correction(task, tasks))


def _correction(task: Task, tasks: Iterable[Task]) -> Wording:
    missing = {*task.awaited_ports, *task.served_ports} - reported_ports(task.status.container)
    if task.declares_ports and (hint := _about_published_ports(task, missing)):
        return hint
    targets = missing & exposed_ports(task)
    if task.status.CAUSE_WRONG_ADDRESS in causes_of(task.status) and (targets or not _open_targets(task)):
        return "correct the address on which the program listens"
    others = _other_ports(task, missing, tasks)
    if not others:
        return ""
    if targets:
        hint = f"{_instead(others, targets)}: correct the program, or " + _target_setting(task, targets)
        return hint + " and " + WAIT_FOR_PORTS if task.declares_ports else hint
    if task.declares_ports:
        listed = ports_text(task.awaited_ports)
        return f"it listens on {ports_in_words(others)}, but " + WAIT_FOR_PORTS + f" lists {listed}: correct the list"
    if _open_targets(task):
        return ""
    return f"{_instead(others, missing)}; if its clients use that, {_EFFECT}: " + _command(task, others)


def _about_published_ports(task: Task, missing: set[int]) -> Wording:
    """Return the correction for a list that names a published port instead of its target, or ""."""
    mistaken: dict[int, int] = {}
    candidates = missing - exposed_ports(task)
    for port in (*task.endpoint.spec.ports, *task.endpoint.ports):
        offset = UDP if port.protocol == PortConfig.PROTOCOL_UDP else 0
        if port.published_port + offset in candidates:
            mistaken[port.published_port + offset] = port.target_port + offset
    if not mistaken:
        return ""
    corrected = {mistaken.get(port, port) for port in task.awaited_ports}
    published, target = ports_in_words(mistaken), ports_in_words(set(mistaken.values()))
    mistake = f"lists the published {published}, but needs the target {target}"
    return WAIT_FOR_PORTS + Diagnostic(f" {mistake}; to correct it: ", Reason.EXPLAINED) + _command(task, corrected)


def _other_ports(task: Task, missing: set[int], tasks: Iterable[Task]) -> set[int]:
    """Return the task's open ports, except those that other tasks have had beside a missing one, as for metrics."""
    if not missing:
        return set()
    usual = set(task.predecessor_ports)
    for other in tasks:
        ports = reported_ports(other.status.container)
        if not missing.isdisjoint(ports):
            usual |= ports
    if usual or not task.declares_ports:
        usual.update(task.awaited_ports)
    return {port for port in reported_ports(task.status.container) - usual if port % UDP not in EPHEMERAL_PORTS}


def _override(task: Task) -> Wording:
    if task.declares_ports:
        return ""
    return f"if it need not listen there, {_EFFECT}: " + _command(task, _open_targets(task))


def _open_targets(task: Task) -> set[int]:
    """Return the awaited published or routed ports that are open. All replicas have had them, so none is passive."""
    if not is_paced_by_ports(task) and classify(task) not in (Phase.READY, Phase.ON_TRIAL):
        return set()
    return exposed_ports(task).intersection(task.awaited_ports, reported_ports(task.status.container))


def _instead(others: Collection[int], missing: Collection[int]) -> str:
    return f"it listens on {ports_in_words(others)} instead of {ports_in_words(missing)}"


def _target_setting(task: Task, targets: set[int]) -> Wording:
    if STACK in task.service_annotations.labels:
        return "the target port in the stack's file"
    is_published = any(port.target_port == target % UDP for port in task.endpoint.spec.ports for target in targets)
    if is_published:
        return "the target port of " + setting("--publish", "the published port")
    return "the port of " + setting("--route", "the route")


def _command(task: Task, ports: Collection[int]) -> Wording:
    service, value = task.service_annotations, ports_text(ports)
    if STACK in service.labels:
        # The next deploy would undo a `service update`.
        line = f'"{value}"' if "," in value else value
        return f"deploy the stack with x-flota: {{wait_for_ports: {line}}}"
    return flag(_FLAG, f"flota service update {_FLAG} {shell_words(value, service.name)}")
