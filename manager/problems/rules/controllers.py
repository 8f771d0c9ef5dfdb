"""Controllers of the leader that keep raising exceptions."""

from flota.manager.problems.model import WARNING, Code, Findings, Subject, View, whole_swarm

# A single exception is usually repaired by the restart that follows it.
_MIN_FAILURES = 3

CONTROLLER_FAILING = Code(
    "controller-failing",
    "swarm",
    WARNING,
    meaning="A controller of the leader has raised an exception three times in a row. This is a defect in flota. The "
    "controller is retried with backoff, and the other controllers keep working. Until it recovers, its work (such as "
    "backups or notifications) is not done, for the named object or for all.",
    remedy="The leader's log has the traceback; please report it. If the problem names an object, changing or removing "
    "that object may help. The problem clears about a minute after the last exception.",
    admin_only=True,
)


@whole_swarm(every=0)
def failing_controllers(view: View) -> Findings:
    for failure in view.facts.loop_failures():
        if failure.count >= _MIN_FAILURES:
            where = f" for {failure.subject}" if failure.subject else ""
            yield CONTROLLER_FAILING.problem(
                Subject("controller", failure.loop),
                f"the leader's controller '{failure.loop}' keeps failing{where}: {failure.reason}",
                "on the leader: journalctl -u flota --grep 'a loop of the leader failed'",
                part=failure.subject,
            )
