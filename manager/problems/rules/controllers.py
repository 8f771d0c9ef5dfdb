"""Controllers of the leader that keep raising exceptions."""

from flota.manager.problems.model import WARNING, Code, Findings, Subject, View, whole_swarm

# A single exception is usually repaired by the restart that follows it.
_MIN_FAILURES = 3

CONTROLLER_FAILING = Code(
    "controller-failing",
    "swarm",
    WARNING,
    meaning="A controller of the leader keeps failing, so its work, such as backups or notifications, is not done. "
    "This is a defect in flota.",
    remedy="Report it with the traceback from the leader's log. If the problem names an object, changing or removing "
    "that object may help.",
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
