"""Warns of scheduled runs that go on, or begin again, although the user may not expect them after a deploy."""

from collections.abc import Iterator

from flota.manager.controllers.stacks.planning import Planned
from flota.specs.findings import Finding
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.diagnostics import offer
from flota.specs.services.schedules import asks_for_runs, schedule_of
from flota.v1.specs_pb2 import ServiceSpec


def unexpected_runs(planned: Planned) -> Iterator[Finding]:
    """Name each job that a renaming may have left behind, and each stopped job that the plan starts."""
    # A job that the files lack is no surprise by itself, because a stack may be deployed from separate files.
    created = (step.spec for step in planned.plan.steps if step.action == "create")
    adds_schedule = any(isinstance(spec, ServiceSpec) and asks_for_runs(spec) for spec in created)
    for step in planned.plan.steps:
        service = planned.state.services.get(step.name) if step.kind == "service" else None
        if service is None or schedule_of(service) is None:
            continue
        if step.action == "keep" and adds_schedule and not service.spec.stopped:
            text = f"the files do not have the scheduled job {step.name}, but its runs go on"
            yield Finding(text, remedy="to end them: " + offer(f"flota service rm {shell_words(step.name)}"))
        elif service.spec.stopped and isinstance(step.spec, ServiceSpec) and not step.spec.stopped:
            text = f"the scheduled job {step.name} is stopped, and this resumes its runs"
            yield Finding(
                text, remedy="to suspend them again: " + offer(f"flota service stop {shell_words(step.name)}")
            )
