"""Converts the list of problems (manager/problems/) into the conditions that notifiers are told of. Pure."""

from dataclasses import dataclass

from flota.manager.problems.loop import ProblemList
from flota.specs.problems import is_advice, is_alarm
from flota.v1.problems_pb2 import Problem


@dataclass(frozen=True)
class Condition:
    """One problem, as far as a notifier is concerned."""

    # One line that names the subject. It is repeated after "Resolved:".
    text: str = ""
    # If this changes, the subject has failed anew and is reported again.
    episode: str = ""
    severity: "Problem.Severity.ValueType" = Problem.SEVERITY_WARNING
    # An alert that has been reported stays open, and nothing new is reported.
    unknown: bool = False


def conditions_of(listed: ProblemList) -> dict[str, Condition]:
    """By TOPIC/SUBJECT. A problem that is pending, acknowledged or muted is `unknown`, and advice is left out."""
    found = dict.fromkeys(listed.undecided, Condition(unknown=True))
    for one in listed.problems:
        if not is_advice(one):
            found[one.id] = Condition(one.text, one.episode, one.severity, unknown=one.muted or not is_alarm(one))
    return found
