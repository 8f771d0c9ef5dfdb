"""The result of a check."""

from dataclasses import dataclass
from typing import Literal

# "failure" means that something does not work, or will soon stop working.
type Verdict = Literal["ok", "warning", "failure"]


@dataclass(frozen=True)
class CheckResult:
    """One line of the report."""

    area: str
    verdict: Verdict
    what: str
    # The suggested fix, if the check failed.
    advice: str = ""
    # False if the check could not be run.
    tried: bool = True
    # The problem code, if the finding comes from the swarm's list of problems.
    code: str = ""
    # Whether a summary lists the finding even if it is ok.
    is_notable: bool = False


def ok(area: str, what: str) -> CheckResult:
    return CheckResult(area, "ok", what)


def untried(area: str, what: str, advice: str) -> CheckResult:
    """Return the finding for a check that could not be run."""
    return CheckResult(area, "ok", f"not tried: {what}", advice, tried=False)


def warning(area: str, what: str, advice: str) -> CheckResult:
    """Return the finding for something that works but has a problem."""
    return CheckResult(area, "warning", what, advice)


def failure(area: str, what: str, advice: str) -> CheckResult:
    """Return the finding for something that does not work."""
    return CheckResult(area, "failure", what, advice)
