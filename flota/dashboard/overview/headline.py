"""The headline of the overview page: the leader's list of problems, summarized. Pure."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from flota.dashboard.rendering.problems import kind_of
from flota.dashboard.state.view_models import NodeView, ServiceView
from flota.specs.messages.problems import is_advice, is_urgent
from flota.v1.problems_pb2 import Problem


@dataclass(frozen=True)
class Summary:
    """The cluster's health."""

    tone: str
    title: str
    text: str


def summarize(services: list[ServiceView], nodes: list[NodeView], listed: Sequence[Problem]) -> Summary:
    """Summarize the cluster's health. `listed` holds the problems that the user may see, most urgent first."""
    running = sum(cell.style in ("ok", "new", "old", "unready") for each in services for cell in each.cells)
    text = f"{_count(running, 'task')} of {_count(len(services), 'service')} on {_count(len(nodes), 'node')}"
    problems = [one for one in listed if not is_advice(one)]
    return Summary(*_headline(services, problems), text)


def _headline(services: list[ServiceView], problems: Sequence[Problem]) -> tuple[str, str]:
    """Return the headline's status colour and text."""
    busy = [service for service in services if service.is_changing]
    urgent = filter(is_urgent, problems)
    if kinds := Counter(kind for kind, _ in dict.fromkeys((kind_of(one), one.name or one.id) for one in urgent)):
        *first, last = ("the swarm" if kind == "swarm" else _count(number, kind) for kind, number in kinds.items())
        what = f"{', '.join(first)} and {last}" if first else last
        return "bad", f"{what[0].upper()}{what[1:]} need{'s' if kinds.total() == 1 else ''} attention"
    if busy:
        names = busy[0].name if len(busy) == 1 else f"{len(busy)} services"
        verb = "updating" if all(each.updating for each in busy) else "starting"
        return "busy", f"{names} {'is' if len(busy) == 1 else 'are'} {verb}"
    if problems:
        state = "acknowledged" if all(problem.HasField("acknowledgement") for problem in problems) else "pending"
        return "busy", _count(len(problems), f"{state} problem")
    return "ok", "Everything runs" if services else "Ready for its first service"


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 'es' if noun.endswith('s') else 's'}"
