"""Problems of notifiers and heartbeats."""

from flota.manager.clock import seconds
from flota.manager.problems.model import WARNING, Code, Findings, Subject, View, whole_swarm
from flota.specs.notifications import is_heartbeat

# A single failure is usually fixed by the next attempt.
_MIN_FAILURES = 2
# Seconds for which a dropped message is a problem.
_REJECTION_SHOWN = 86400.0

NOTIFIER_FAILING = Code(
    "notifier-failing",
    "swarm",
    WARNING,
    meaning="The leader cannot deliver a notifier's messages, or a heartbeat. It keeps retrying, and tells the other "
    "notifiers. A message that the receiver has refused for good is dropped instead, and is listed here for a day.",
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
        elif notifier.rejected and view.now < seconds(notifier.rejected_at) + _REJECTION_SHOWN:
            name = notifier.name
            text = f"notifier {name} has refused a message, which is dropped ({notifier.rejected} so far)"
            fix = f"flota notify alerts lists what is still wrong; flota notify test {name} tries its URL"
            subject = Subject("notifier", name, notifier.id)
            yield NOTIFIER_FAILING.problem(subject, f"{text}: {notifier.rejection}", fix, episode="rejected")
