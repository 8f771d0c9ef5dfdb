"""Services whose tasks run, but have stopped listening where earlier tasks did.

An update completes without such a port if it is neither published nor routed, as behind a proxy of the user's own.
"""

from collections.abc import Sequence

from flota.manager.clocks.clock import seconds
from flota.manager.orchestrator.readiness.earlier_listeners import dropped_ports, earlier_listeners, lasting_ports
from flota.manager.problems.model import ADVICE, WARNING, Code, Findings, View, each_service
from flota.manager.problems.rules.deploys import failed_update_id
from flota.manager.problems.rules.ports import published_ports
from flota.manager.problems.rules.routes import backends
from flota.manager.store import tasks_of
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import Wording, offer, setting
from flota.specs.networks.listening_ports import SHORT_TIMEOUT, reported_ports
from flota.specs.rollout.lifecycle import Phase, classify, is_paced_by_ports, runs_or_will_run
from flota.specs.rollout.port_hints import WAIT_FOR_PORTS
from flota.specs.services.service_tasks import is_another, is_idle, is_job
from flota.specs.sort_keys import slot_order
from flota.specs.syntax.wait_for_ports import NONE, ports_text
from flota.specs.task_states import REPLICAS
from flota.v1.objects_pb2 import EarlierListeners, Service, Task
from flota.v1.specs_pb2 import TaskSpec

NOT_LISTENING = Code(
    "service-not-listening",
    "network",
    WARNING,
    meaning="No task of a service listens on a port that [clients can reach](services.md#sockets-that-count), "
    "although its earlier tasks did. It is only advice if the tasks listen on other ports, and just an unpublished "
    "port is missing.",
    remedy="Roll back a version that hangs, and [list the service's ports](services.md#listed-ports). If it need not "
    "listen any more, set `--wait-for-ports none`.",
    grace=5,
    delay=30,
)
_IF_SLOW = "if the program only starts slowly, set that list, or a health check with " + setting(
    "--health-start-period", "healthcheck.start_period"
)


@each_service
def services_without_listeners(view: View, service: Service) -> Findings:
    if service.spec.wait_for_ports or is_job(service) or is_idle(service):
        return
    tasks = tasks_of(view.store, service.id, REPLICAS)
    live = list(filter(runs_or_will_run, tasks))
    if any(map(_listens, live)):
        yield from _on_other_ports(view, service, live, tasks)
        return
    if not live:
        return
    ready = [task for task in live if classify(task, view.store.nodes.get(task.node_id)) is Phase.READY]
    earlier = earlier_listeners(service, max(ready or live, key=slot_order), tasks)
    if earlier is None or not all(_reports_ports(view, task) for task in ready):
        return
    # `service-replicas` reports a service without ready tasks.
    if not ready or any(map(is_paced_by_ports, live)):
        yield NOT_LISTENING.undecided(service)
    elif not any(published_ports.check(view, service)) and not any(backends.check(view, service)):
        yield from _on_no_port(view, service, earlier, ready, tasks)


def _on_no_port(
    view: View, service: Service, earlier: EarlierListeners, ready: Sequence[Task], tasks: Sequence[Task]
) -> Findings:
    name, ports = service.spec.annotations.name, ports_text(earlier.ports)
    spec = _spec_of(view, service, earlier, tasks)
    is_same_version = spec is not None and not is_another(spec, service.spec.task)
    who = "earlier tasks" if is_same_version else "previous version"
    text: Wording = f"service {name} listens on no port, although its {who} listened on {ports}; "
    if unreachable := {port for task in ready for port in task.status.container.unreachable_ports}:
        # A list would not have helped: it accepts such a socket for a port that is neither published nor routed.
        text += f"it has bound {ports_text(unreachable)} to loopback or only to IPv6, instead of 0.0.0.0"
    elif is_same_version:
        text += "with " + WAIT_FOR_PORTS + f" {ports}, such tasks would not count as ready; " + _IF_SLOW
    else:
        text += WAIT_FOR_PORTS + f" {ports} would have stopped this update; " + _IF_SLOW
    fix = _way_back(view, service, spec) + f"; if it need not listen: {_setting(service, NONE)}"
    yield NOT_LISTENING.problem(service, text, fix, cause=failed_update_id(view, service))


def _on_other_ports(view: View, service: Service, live: Sequence[Task], tasks: Sequence[Task]) -> Findings:
    """Yield advice if a port has gone. Only the user knows whether clients still need it."""
    newest = max(live, key=lambda task: seconds(task.meta.created_at))
    dropped = dropped_ports(newest, live, tasks)
    if not dropped or not all(_reports_ports(view, task) for task in live):
        return
    if not any(_has_had_time(task, view.now) for task in live):
        yield NOT_LISTENING.undecided(service, part="moved")
        return
    name = service.spec.annotations.name
    listening = list(filter(_listens, live))
    common = lasting_ports(listening, tasks)
    shown = common or reported_ports(listening[0].status.container)
    text = f"service {name} listens on {ports_text(shown)}, and no longer on {ports_text(dropped)}"
    earlier = newest.earlier_listeners.of_earlier_versions
    way_back = _way_back(view, service, _spec_of(view, service, earlier, tasks))
    # A list would make a passive replica unready.
    value = ports_text(common) if len(listening) == len(live) else NONE
    fix = way_back + f"; if that is intended: {_setting(service, value)}"
    yield NOT_LISTENING.problem(service, text, fix, part="moved", severity=ADVICE)


def _has_had_time(task: Task, now: float) -> bool:
    """Whether a task has had as long to open its ports as an update would wait for them."""
    has_run_long = task.HasField("running_since") and now >= seconds(task.running_since) + SHORT_TIMEOUT
    return has_run_long or task.status.container.listen_timed_out


def _listens(task: Task) -> bool:
    container = task.status.container
    return bool(container.listening_ports or container.listening_udp_ports) and not container.stopped_listening


def _reports_ports(view: View, task: Task) -> bool:
    return view.store.nodes.get(task.node_id) is not None and not task.status.container.ports_unknown


def _spec_of(view: View, service: Service, earlier: EarlierListeners, tasks: Sequence[Task]) -> TaskSpec | None:
    """Return the spec of the version that has listened, or None if neither a task nor a revision has it any more."""
    history = view.store.histories.get(service.id)
    for revision in history.revisions if history is not None else ():
        if revision.spec_version == earlier.spec_version:
            return revision.spec.task
    return next((task.spec for task in tasks if task.spec_version == earlier.spec_version), None)


def _way_back(view: View, service: Service, spec: TaskSpec | None) -> Wording:
    """Return the command that restores another version, or else the one that shows the logs.

    After a later change, a plain rollback would not reach that version.
    """
    name, history = service.spec.annotations.name, view.store.histories.get(service.id)
    if spec is not None and is_another(spec, service.spec.task):
        if service.HasField("previous_spec") and not is_another(spec, service.previous_spec.task):
            return "to go back: " + offer(f"flota service rollback {shell_words(name)}")
        for revision in reversed(history.revisions) if history is not None else ():
            if not is_another(spec, revision.spec.task):
                return f"to go back: flota service rollback --to {shell_words(revision.number, name)}"
    return offer(f"flota logs {shell_words(name)}")


def _setting(service: Service, value: str) -> str:
    """Return the command that sets `--wait-for-ports`, and for a stack the line without which a deploy undoes it."""
    command = f"flota service update --wait-for-ports {shell_words(value, service.spec.annotations.name)}"
    if STACK not in service.spec.annotations.labels:
        return command
    line = value if value == NONE else f"[{value}]"
    return f"{command}; in the stack's file: x-flota: {{wait_for_ports: {line}}}"
