"""Problems of notifiers and heartbeats."""

from flota.manager.problems.model import WARNING, Code, Findings, Subject, View, whole_swarm
from flota.specs.notifications import is_heartbeat

# A single failure is usually fixed by the next attempt.
_MIN_FAILURES = 2

NOTIFIER_FAILING = Code(
    "notifier-failing",
    "swarm",
    WARNING,
    meaning="The leader cannot deliver a notifier's messages, or a heartbeat. It keeps retrying, and tells the other "
    "notifiers.",
    remedy="`flota notify test NAME` tries it now. Every manager must be able to reach the receiver. If the URL is no "
    "longer valid, remove the notifier and add it again.",
    delay=30,
    admin_only=True,
)


@whole_swarm("notifier")
def failing_notifiers(view: View) -> Findings:
    for notifier in view.store.notifiers:
        # A notifier keeps its owner only if that admin was removed or demoted under release 0.2.0. `owner-lost` reports
        # that case.
        if notifier.failures >= _MIN_FAILURES and not notifier.owner.user:
            name, word = notifier.name, "heartbeat" if is_heartbeat(notifier) else "notifier"
            fix = f"flota notify test {name}; if its URL is no longer valid: flota notify rm {name}"
            subject = Subject("notifier", name, notifier.id)
            yield NOTIFIER_FAILING.problem(subject, f"{word} {name} fails: {notifier.error}", fix)
