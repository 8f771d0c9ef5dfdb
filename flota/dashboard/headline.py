"""The headline of the overview page: the leader's list of problems, summarized. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

from flota.dashboard.pages import segment
from flota.dashboard.view_models import NodeView, ServiceView
from flota.specs.problems import is_advice, is_alarm, severity_word, state_word
from flota.v1.problems_pb2 import Problem

_MAX_ALERTS = 8


class Alert(NamedTuple):
    """One problem, as the overview shows it."""

    link: str
    name: str
    text: str
    fix: str
    # Set if the problem is acknowledged or caused by another problem, and therefore raises no alarm.
    note: str
    # advice, warning or critical
    severity: str
    # The Unix time at which the problem began; 0 if unknown.
    since: float


@dataclass(frozen=True)
class Summary:
    """The cluster's health. `more` counts the problems that are not among `alerts`."""

    tone: str
    title: str
    text: str
    alerts: list[Alert]
    more: int


def summarize(services: list[ServiceView], nodes: list[NodeView], listed: Sequence[Problem]) -> Summary:
    """Summarize the cluster's health. `listed` holds the problems that the user may see, most urgent first."""
    running = sum(cell.style in ("ok", "new", "old", "unready") for each in services for cell in each.cells)
    text = f"{_count(running, 'task')} of {_count(len(services), 'service')} on {_count(len(nodes), 'node')}"
    problems = [one for one in listed if not is_advice(one)]
    alerts = list(map(alert, problems[:_MAX_ALERTS]))
    return Summary(*_headline(services, problems), text, alerts, len(problems) - len(alerts))


def _headline(services: list[ServiceView], problems: Sequence[Problem]) -> tuple[str, str]:
    """Return the headline's status colour and text."""
    busy = [each for each in services if each.tone == "busy"]
    starting = {each.name for each in busy}
    # A starting service is expected to lack tasks, so its problem is not urgent during the grace period (`pending`).
    unexpected = (one for one in problems if one.pending and not (one.kind == "service" and one.name in starting))
    urgent = [*filter(is_alarm, problems), *(one for one in unexpected if not one.HasField("acknowledgement"))]
    if kinds := Counter(kind for kind, _ in dict.fromkeys((_kind(one), one.name or one.id) for one in urgent)):
        *first, last = ("the swarm" if kind == "swarm" else _count(number, kind) for kind, number in kinds.items())
        what = f"{', '.join(first)} and {last}" if first else last
        return "bad", f"{what[0].upper()}{what[1:]} need{'s' if kinds.total() == 1 else ''} attention"
    if busy:
        names = busy[0].name if len(busy) == 1 else f"{len(busy)} services"
        verb = "updating" if all(each.updating for each in busy) else "on the way"
        return "busy", f"{names} {'is' if len(busy) == 1 else 'are'} {verb}"
    if problems:
        return "busy", _count(len(problems), "acknowledged problem")
    return "ok", "Everything runs" if services else "Ready for its first service"


def _kind(problem: Problem) -> str:
    """Return the kind of object that a problem concerns. Managers of release 0.2.0 do not set `kind`."""
    return "backup" if problem.topic == "backup" else problem.kind or "problem"


def alert(problem: Problem) -> Alert:
    """The view of a problem."""
    given = problem.acknowledgement
    note = f"acknowledged by {given.by}: {given.reason}" if state_word(problem) == "acknowledged" else ""
    if problem.cause and not note:
        note = "a consequence of another problem"
    return Alert(
        _link(problem), problem.name, problem.text, problem.fix, note, severity_word(problem), problem.since.seconds
    )


def _link(problem: Problem) -> str:
    kind = _kind(problem)
    if kind in ("service", "node", "stack") and not problem.name.startswith("("):
        return f"/{kind}s/{segment(problem.name)}"
    return f"/resources/{kind}s" if kind in ("backup", "volume", "secret") else "/nodes"


def _count(number: int, thing: str) -> str:
    return f"{number:,} {thing}{'' if number == 1 else 'es' if thing.endswith('s') else 's'}"
