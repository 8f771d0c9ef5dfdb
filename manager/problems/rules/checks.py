"""Problems of the monitoring itself."""

from flota.manager.problems.model import ADVICE, SWARM, WARNING, Code, Findings, View, whole_swarm
from flota.specs.messages.notifications import is_heartbeat
from flota.v1.problems_pb2 import Problem

CHECK_FAILED = Code(
    "check-failed",
    "swarm",
    WARNING,
    meaning="One of the rules that find problems has raised an error, so this list may be incomplete.",
    remedy="This is a defect in flota. Report it with the traceback from the leader's log.",
)
NO_NOTIFIER = Code(
    "no-notifier",
    "swarm",
    ADVICE,
    meaning="The swarm has services but no notifier, so a problem is noticed only when somebody looks.",
    admin_only=True,
)


def failed_check(rule: str, error: Exception) -> Problem:
    """Build the problem for a failed rule. It omits the error's message, which may quote confidential data."""
    text = f"the check {rule} has failed with {type(error).__name__}, so problems may be missing"
    return CHECK_FAILED.problem(SWARM, text, "on the leader: journalctl -u flota", part=rule)


@whole_swarm("notifier", "service")
def no_notifier(view: View) -> Findings:
    # A heartbeat notifier shows only whether the swarm has a leader.
    if len(view.store.services) and all(map(is_heartbeat, view.store.notifiers)):
        yield NO_NOTIFIER.problem(SWARM, "the swarm has no notifier: nobody is alerted", "flota notify add URL")
