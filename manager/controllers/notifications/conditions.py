"""Converts the list of problems (manager/problems/) into the conditions that are sent to notifiers. Pure."""

from dataclasses import dataclass

from flota.manager.problems.loop import ProblemList
from flota.specs.problems import is_advice, is_alarm
from flota.v1.problems_pb2 import Problem


@dataclass(frozen=True)
class Condition:
    """One problem, reduced to the fields that notifiers need."""

    # One line that names the subject. It is repeated after "Resolved:".
    text: str = ""
    # Identifies one occurrence of the problem. A new value causes a new report.
    episode: str = ""
    severity: "Problem.Severity.ValueType" = Problem.SEVERITY_WARNING
    # If set, an already reported alert stays open, and nothing new is reported.
    unknown: bool = False


def conditions_of(listed: ProblemList) -> dict[str, Condition]:
    """Return the conditions by TOPIC/SUBJECT, without advice.

    Pending, acknowledged and muted problems are `unknown`.
    """
    found = dict.fromkeys(listed.undecided, Condition(unknown=True))
    for one in listed.problems:
        if not is_advice(one):
            found[one.id] = Condition(one.text, one.episode, one.severity, unknown=one.muted or not is_alarm(one))
    return found
