"""Problems of notifiers and heartbeats."""

from flota.manager.clocks.clock import seconds
from flota.manager.problems.model import WARNING, Code, Findings, Subject, View, whole_swarm
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.messages.notifications import is_heartbeat
from flota.v1.notifications_pb2 import Notifier

# A single failure is usually fixed by the next attempt.
_MIN_FAILURES = 2
# Seconds for which a dropped message is a problem, even if its alerts have ended.
_REJECTION_SHOWN = 86400.0

NOTIFIER_FAILING = Code(
    "notifier-failing",
    "swarm",
    WARNING,
    meaning="The leader cannot [deliver](notifications.md#delivery) a notifier's messages or a heartbeat. It tells "
    "the other notifiers.",
    remedy="Let every manager reach the receiver. If the URL is no longer valid, remove the notifier and add it again.",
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
            fix = (
                offer(f"flota notify test {shell_words(name)}")
                + f"; if its URL is no longer valid: flota notify rm {shell_words(name)}"
            )
            subject = Subject("notifier", name, notifier.id)
            yield NOTIFIER_FAILING.problem(subject, f"{word} {name} fails: {notifier.error}", fix)
        elif notifier.HasField("rejected_at"):
            yield from _dropped_alerts(notifier, view.now)


def _dropped_alerts(notifier: Notifier, now: float) -> Findings:
    name, subject = notifier.name, Subject("notifier", notifier.name, notifier.id)
    # The dropped alert about a failing notifier would keep its own problem open.
    unreported = [
        alert for key, alert in notifier.alerts.items() if alert.is_dropped and NOTIFIER_FAILING.name not in key
    ]
    if not unreported and now >= seconds(notifier.rejected_at) + _REJECTION_SHOWN:
        return
    text = f"notifier {name} has refused a message, which is dropped ({notifier.rejected} so far): {notifier.rejection}"
    worst = min(unreported, key=lambda alert: (alert.warning, seconds(alert.since), alert.text), default=None)
    if about := notifier.rejected_text if worst is None else worst.text:
        text += f"; it was not told: {about}"
    if len(unreported) > 1:
        text += f", and {len(unreported) - 1} more"
    test = offer(f"flota notify test {shell_words(name)}")
    fix = "flota notify alerts lists what is still wrong; a delivered test ends this problem: " + test
    yield NOTIFIER_FAILING.problem(subject, text, fix, episode="rejected")
