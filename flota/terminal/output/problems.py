"""Problems as lines of text and as data, for `status`, `problem` and `service explain`."""

from collections.abc import Sequence
from typing import Any

from flota.base.durations import duration_in_words
from flota.base.wall_time import age_of
from flota.client.text.formatting import seconds_of
from flota.specs.messages.problems import is_advice, severity_word, state_word
from flota.terminal.output.screen import is_for_people
from flota.terminal.output.wrapping import remedy_lines
from flota.v1.problems_pb2 import Problem


def problem_line(problem: Problem) -> str:
    """Format a problem as one line: severity, code, age, text and fix."""
    return f"{_description(problem)}  → {problem.fix}"


def problem_lines(problem: Problem, indent: str = "  ") -> list[str]:
    """Format a problem with its acknowledgement. In a terminal, each step of the fix has a line of its own."""
    lines = [_description(problem), *remedy_lines(problem.fix, indent)] if is_for_people() else [problem_line(problem)]
    return [*lines, indent + acknowledged] if (acknowledged := acknowledgement_line(problem)) else lines


def _description(problem: Problem) -> str:
    notes = [f"{severity_word(problem)} {problem.code}"]
    if problem.HasField("since") and not is_advice(problem):
        notes.append(duration_in_words(max(0.0, age_of(seconds_of(problem.since)))).lower())
    notes += ["pending"] * problem.pending
    return f"{', '.join(notes)}: {problem.text}"


def consequence_lines(consequences: Sequence[Problem], limit: int | None) -> list[str]:
    """Return indented lines for the problems that follow from one root cause. At most `limit` are listed."""
    lines = []
    for one in consequences[:limit]:
        first, *rest = problem_lines(one, "    ")
        lines += [f"  ↳ {first}", *rest]
    hidden = len(consequences) - len(consequences[:limit])
    return [*lines, f"  ↳ and {hidden} more (flota status --all)"] if hidden else lines


def acknowledgement_line(problem: Problem) -> str:
    """Return who acknowledged the problem, until when and why, or "" if nobody did."""
    if not problem.HasField("acknowledgement"):
        return ""
    given = problem.acknowledgement
    return f"acknowledged by {given.by} until {given.until.ToDatetime():%Y-%m-%d %H:%M} UTC: {given.reason}"


def problem_data(problem: Problem) -> dict[str, Any]:
    """The fields of a problem that `--format` templates can use."""
    given = problem.acknowledgement
    acknowledged = {"By": given.by, "Until": given.until.ToJsonString(), "Reason": given.reason}
    return {
        "ID": problem.id,
        "Cause": problem.cause or None,
        "What": problem.text,
        "Advice": problem.fix,
        "Code": problem.code,
        "Severity": severity_word(problem),
        "State": state_word(problem),
        "Topic": problem.topic,
        "Kind": problem.kind,
        "Name": problem.name,
        "Stack": problem.stack,
        "Since": problem.since.ToJsonString() if problem.HasField("since") else None,
        "Acknowledged": acknowledged if problem.HasField("acknowledgement") else None,
    }
