"""The status colour of an object, from the leader's list of problems. Pure."""

from collections.abc import Iterable, Sequence

from flota.specs.messages.problems import is_advice, is_urgent
from flota.v1.problems_pb2 import Problem

# The order of lists: what needs attention comes first.
RANKS = {"bad": 0, "busy": 1, "ok": 2, "off": 3}


def tone_of(problems: Iterable[Problem], otherwise: str) -> str:
    """Return "bad" (red) for an urgent critical problem, and "busy" (amber) for any other except advice."""
    counted = [problem for problem in problems if not is_advice(problem)]
    if any(is_urgent(problem) and problem.severity >= Problem.SEVERITY_CRITICAL for problem in counted):
        return "bad"
    return "busy" if counted else otherwise


def status_with(problems: Iterable[Problem], tone: str, words: str) -> tuple[str, str]:
    """Apply an object's problems to its colour and status text. A text that sounds healthy gets their number."""
    counted = [problem for problem in problems if not is_advice(problem)]
    if counted and tone != "busy":
        words += f", {count_of(counted)}"
    return tone_of(counted, tone), words


def count_of(problems: Sequence[Problem]) -> str:
    return "1 problem" if len(problems) == 1 else f"{len(problems)} problems"
