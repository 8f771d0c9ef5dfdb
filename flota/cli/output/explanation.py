"""Output of `service explain`: a service, its tasks with the scheduling decisions, and each node's verdict."""

from collections.abc import Iterable, Mapping, Sequence

from flota.client.text.formatting import since
from flota.client.text.rollout import release_facts
from flota.client.text.summaries import mode_words
from flota.specs.docker_api.values import word
from flota.specs.rollout.lifecycle import Phase, classify
from flota.specs.services.schedules import schedule_facts
from flota.specs.services.service_tasks import at_rest, awaits_restart, is_asleep, is_to_restart
from flota.specs.task_states import short_name, slot_name
from flota.terminal.output.problems import problem_lines
from flota.terminal.output.screen import is_for_people
from flota.terminal.output.tables import align, table_lines
from flota.terminal.output.tasks import task_names, with_task_names
from flota.v1.checks_pb2 import ListRefusalsResponse
from flota.v1.control_pb2 import ExplainServiceResponse, NodeVerdict, TaskExplanation
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import Decision, TaskState, UpdateStatus

_MAX_NODES = 50
_BEST_NODES = 5


def explanation(
    answer: ExplainServiceResponse,
    names: Mapping[str, str],
    history: bool,
    nodes: bool,
    git: str = "",
    refusals: ListRefusalsResponse | None = None,
) -> list[str]:
    """Return the whole report. `names` maps node IDs to hostnames; `git` describes the stack's git branch."""
    tasks = task_names(each.task for each in answer.tasks)
    lines = [*_service(answer.service), *_decisions(answer.service.decisions, tasks)]
    lines += [*[f"git: {git}"] * bool(git), *(f"reported: {text}" for text in answer.alerts)]
    lines += [line for problem in answer.problems for line in problem_lines(problem)]
    if refusals is not None:
        lines += _policy(answer.service, refusals)
    shown = _shown(answer, history)
    for each in shown:
        lines += ["", _task(each.task, names), *_decisions(each.task.decisions, tasks)]
        if each.nodes:
            lines += _verdicts(each.nodes, each.nodes_left_out)
    left_out = len(answer.tasks) - len(shown)
    if left_out:
        lines += ["", f"{left_out} older tasks are not shown; --history shows them"]
    lines += _scores(answer.nodes, _MAX_NODES if nodes else _BEST_NODES)
    if nodes:
        lines += ["", "one more task:", *_verdicts(answer.nodes, answer.nodes_left_out)]
    return lines


def explanation_data(
    answer: ExplainServiceResponse,
    names: Mapping[str, str],
    history: bool,
    nodes: bool,
    git: str,
    refusals: ListRefusalsResponse | None,
) -> dict[str, object]:
    """Return the facts of `explanation` for programs."""

    def decisions(found: Iterable[Decision]) -> list[dict[str, str]]:
        return [{"At": each.at.ToJsonString(), "By": each.by, "Text": each.text} for each in found]

    def verdicts(found: Iterable[NodeVerdict], left_out: int) -> dict[str, object]:
        rows = [
            {
                "Node": each.hostname or each.node_id,
                "Tasks": each.tasks,
                "TasksOfService": each.tasks_of_service,
                "Refusals": [{"Filter": one.filter, "Reason": one.reason} for one in each.refusals],
                "Score": _score_data(each.score) if each.HasField("score") else None,
            }
            for each in found
        ]
        return {"Nodes": rows, "NodesLeftOut": left_out}

    service = answer.service
    return {
        "ID": service.id,
        "Name": service.spec.annotations.name,
        "Summary": list(_service(service)),
        "Decisions": decisions(service.decisions),
        "Git": git,
        "Alerts": list(answer.alerts),
        "Problems": [{"Code": one.code, "Text": one.text} for one in answer.problems],
        "Policy": [] if refusals is None else list(_policy(service, refusals)),
        "Tasks": [
            {
                "ID": each.task.id,
                "Name": _task_name(each.task, names),
                "Node": names.get(each.task.node_id, each.task.node_id),
                "State": short_name(each.task.status.state).lower(),
                "DesiredState": short_name(each.task.desired_state).lower(),
                "Message": each.task.status.message,
                "Error": each.task.status.error,
                "Decisions": decisions(each.task.decisions),
                **verdicts(each.nodes, each.nodes_left_out),
            }
            for each in _shown(answer, history)
        ],
        **(verdicts(answer.nodes, answer.nodes_left_out) if nodes else {}),
    }


def _shown(answer: ExplainServiceResponse, history: bool) -> list[TaskExplanation]:
    # Also show finished tasks that will not be restarted, because their slots have no newer task.
    resting = {task.id for task in at_rest(answer.service, [each.task for each in answer.tasks]).values()}
    return [
        each
        for each in answer.tasks
        if history or each.task.desired_state <= TaskState.TASK_STATE_COMPLETE or each.task.id in resting
    ]


def _service(service: Service) -> Iterable[str]:
    spec = service.spec
    yield f"{spec.annotations.name}: {mode_words(service)}" + (
        ", stopped" if spec.stopped else ", asleep until a request comes" if is_asleep(service) else ""
    )
    yield from (f"{title.lower()}: {text}" for title, text in schedule_facts(service))
    if spec.muted:
        yield "notifications: off"
    if service.waits_for:
        yield f"waits for {service.waits_for}"
    if service.update_status.state:
        state = word(UpdateStatus.State.Name(service.update_status.state), "STATE_", "_").replace("_", " ")
        yield f"update: {state}: {service.update_status.message}"
        if service.update_status.failure:
            yield f"failure: {service.update_status.failure}"
    yield from (f"{topic}: {text}" for topic, text in release_facts(service))
    if service.HasField("rebalance_asked"):
        yield f"rebalance: under way, asked for {since(service.rebalance_asked).lower()}"


def _policy(service: Service, found: ListRefusalsResponse) -> Iterable[str]:
    if service.spec.allow_from:
        yield f"allows from: {', '.join(service.spec.allow_from)}"
    for one in found.refusals:
        yield f"refused: {one.sender} to port {one.port}/{one.protocol}, {one.packets} packet{'s' * (one.packets != 1)}"
    if found.refusals_left_out:
        yield f"refused: {found.refusals_left_out} more combinations of sender and port"
    yield from (f"warning: {text}" for text in found.warnings)


def _task_name(task: Task, names: Mapping[str, str]) -> str:
    return f"{task.service_annotations.name}.{slot_name(task.slot) or names.get(task.node_id, task.node_id)}"


def _task(task: Task, names: Mapping[str, str]) -> str:
    where = f" on {names.get(task.node_id, task.node_id)}" if task.node_id else ""
    status = task.status
    state = short_name(status.state).lower() + (", not ready" if classify(task) is Phase.UNHEALTHY else "")
    if short_name(task.desired_state) != short_name(status.state):
        state += ", to restart" if is_to_restart(task) else f", wanted {short_name(task.desired_state).lower()}"
    if awaits_restart(task):
        state = "restarting"
    waits = status.state in (TaskState.TASK_STATE_PENDING, TaskState.TASK_STATE_STARTING)
    repeats_state = status.message == short_name(status.state).lower()
    text = status.error or (status.message if waits and not repeats_state else "")
    return f"{_task_name(task, names)}  {task.id[:12]}  {state}{where}" + (f": {text}" if text else "")


def _decisions(decisions: Iterable[Decision], tasks: Mapping[str, str]) -> list[str]:
    rows = [[f"  {since(each.at).lower()}", each.by, with_task_names(each.text, tasks)] for each in decisions]
    return align(rows)


def _verdicts(verdicts: Sequence[NodeVerdict], left_out: int) -> list[str]:
    rows = [["  NODE", "TASKS", "VERDICT"]]
    for verdict in verdicts[:_MAX_NODES]:
        says = "; ".join(f"{each.filter}: {each.reason}" for each in verdict.refusals) or "fits"
        counts = f"{verdict.tasks_of_service} of {verdict.tasks}"
        rows.append([f"  {verdict.hostname or verdict.node_id}", counts, says])
    lines = table_lines(rows)
    more = len(verdicts) + left_out - _MAX_NODES
    if more > 0:
        lines.append(f"  … and {more} more nodes, which fit no better")
    return lines


def _scores(verdicts: Iterable[NodeVerdict], limit: int) -> list[str]:
    """Return the table of the best nodes, with the terms of their scores in the order in which they count."""
    scored = sorted(
        (verdict for verdict in verdicts if verdict.HasField("score")), key=lambda verdict: verdict.score.rank
    )
    if scored and is_for_people():
        return [
            "",
            "best nodes for another task (less is better, from left to right):",
            *map(_score_line, scored[:limit]),
        ]
    rows = [["  RANK", "NODE", "PENALTY", "IN ZONE", "ON NODE", "FAILURES", "SINGLES", "LOAD"]]
    for verdict in scored[:limit]:
        score = verdict.score
        penalty = ", ".join(score.drawbacks) or "-"
        zones = "/".join(map(str, score.tasks_in_zones)) or "-"
        singles = "/".join(map(str, score.singles)) or "-"
        terms = [penalty, zones, str(verdict.tasks_of_service), f"{score.failures:g}", singles, f"{score.load:.1%}"]
        rows.append([f"  {score.rank}", verdict.hostname or verdict.node_id, *terms])
    return ["", "best nodes for another task:", *table_lines(rows)] if scored else []


def _score_line(verdict: NodeVerdict) -> str:
    score = verdict.score
    terms = [
        *score.drawbacks,
        *(f"{_counted(count, 'task')} of this service in its zone" for count in score.tasks_in_zones),
    ]
    terms.append(f"{_counted(verdict.tasks_of_service, 'task')} of this service")
    if score.failures:
        terms.append(_counted(score.failures, "recent failure"))
    terms += [f"{_counted(count, 'single-node service')} in its zone" for count in score.singles[:-1]]
    terms += [_counted(count, "single-node service") for count in score.singles[-1:]]
    return f"  {score.rank}. {verdict.hostname or verdict.node_id}: {', '.join(terms)}, {score.load:.1%} load"


def _counted(count: float, noun: str) -> str:
    return f"{count:g} {noun}{'s' * (count != 1)}"


def _score_data(score: NodeVerdict.Score) -> dict[str, object]:
    return {
        "Rank": score.rank,
        "Penalties": list(score.drawbacks),
        "TasksInZones": list(score.tasks_in_zones),
        "Failures": score.failures,
        "Singles": list(score.singles),
        "Load": score.load,
    }
