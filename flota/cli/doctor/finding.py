"""The result of a check."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

# Fine; a warning; it does not work, or will soon stop working.
Verdict = Literal["ok", "warning", "failure"]


@dataclass(frozen=True)
class Finding:
    """One line of the report."""

    area: str
    verdict: Verdict
    what: str
    # What to do, when something is wrong.
    advice: str = ""
    # False: nothing is known to be wrong, as it could not be tried.
    tried: bool = True
    # Set if it is an entry of the swarm's list of problems.
    code: str = ""


def ok(area: str, what: str) -> Finding:
    """All is well."""
    return Finding(area, "ok", what)


def untried(area: str, what: str, advice: str) -> Finding:
    """No fault, and no proof that there is none."""
    return Finding(area, "ok", f"not tried: {what}", advice, tried=False)


def warning(area: str, what: str, advice: str) -> Finding:
    """It works, with a problem."""
    return Finding(area, "warning", what, advice)


def failure(area: str, what: str, advice: str) -> Finding:
    """It does not work."""
    return Finding(area, "failure", what, advice)
