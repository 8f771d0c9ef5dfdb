"""Shows what a deploy would change, as text, JSON or YAML. The exit status is 2 if there are changes."""

from collections import Counter
from collections.abc import Collection, Iterable

import click

from flota.client.text.formatting import ellipsis
from flota.specs.findings import Finding, Severity, at_least, grouped
from flota.terminal.output.colours import painted
from flota.terminal.output.screen import echo, is_for_people
from flota.terminal.session import warn
lazy from flota.client.text.excerpts import changed_parts
lazy from flota.stacks.plan import Action, Change, DeployPlan, Step
lazy from flota.stacks.port_changes import condensed
lazy from flota.terminal.output.objects import print_data

CHANGES = 2
_SIGNS = {"create": "+", "change": "~", "remove": "-", "refuse": "!", "keep": "·", "same": "·"}
_COLOURS = {
    "create": "green",
    "change": "yellow",
    "remove": "red",
    "refuse": "red",
    "keep": "bright_black",
    "same": "bright_black",
}
_LONGEST = 200


def warn_of_files(warnings: Iterable[str]) -> list[Finding]:
    """Print and return the warnings from reading the files. They come first, as they may explain a failed build."""
    findings = at_least(Severity.WARNING, warnings)
    for finding in grouped(findings):
        warn(finding)
    return findings


def show_plan(made: DeployPlan, warnings: Collection[str], form: str | None, shown: Collection[str] = ()) -> None:
    """Print a plan, and the warnings that are not `shown` yet. Raises click's Exit with status 2 if it has changes."""
    for warning in grouped(warning for warning in warnings if warning not in shown):
        warn(warning)
    if form is not None:
        print_data(as_data(made), form)
    else:
        echo(*lines(made))
    if made.changes:
        raise click.exceptions.Exit(CHANGES)


def lines(plan: DeployPlan) -> Iterable[str]:
    """The plan as text."""
    shown = [step for step in plan.steps if step.action != "same" or step.note]
    if not plan.changes:
        yield f"No changes: stack {plan.stack} is what the files say."
    else:
        yield f"Stack {plan.stack}: {_summary(plan)}"
    for step in shown:
        yield from step_lines(step)


def step_lines(step: Step) -> Iterable[str]:
    """One object and its changes as text."""
    colour = _COLOURS[step.action]
    head = f"{_SIGNS[step.action]} {step.kind} {step.name}"
    notes = [_of_tasks(step)] if step.restarts or step.tasks else []
    notes += [step.note] if step.note else []
    yield painted(head, colour, f"  ({'; '.join(notes)})" if notes else "")
    if step.action != "create" or step.kind == "service":
        yield from map(_change, condensed(step.changes) if is_for_people() else step.changes)


def _summary(plan: DeployPlan) -> str:
    counts = Counter(step.action for step in plan.changes)
    words: tuple[tuple[Action, str], ...] = (
        ("create", "to create"),
        ("change", "to change"),
        ("remove", "to remove"),
        ("refuse", "refused"),
    )
    text = ", ".join(f"{counts[action]} {word}" for action, word in words if counts[action])
    replaced = [step for step in plan.changes if step.restarts]
    if not replaced:
        return text
    services = f"{len(replaced)} {'service' if len(replaced) == 1 else 'services'}"
    tasks = sum(step.tasks for step in replaced)
    return f"{text}; {_tasks(tasks)} of {services} {'is' if tasks == 1 else 'are'} replaced"


def _of_tasks(step: Step) -> str:
    if step.action == "remove":
        return f"its {_tasks(step.tasks)} {'stops' if step.tasks == 1 else 'stop'}"
    return f"its {_tasks(step.tasks)} {'is' if step.tasks == 1 else 'are'} replaced"


def _tasks(count: int) -> str:
    return f"{count or ''} {'task' if count == 1 else 'tasks'}".lstrip()


def _change(change: Change) -> str:
    if change.old is None:
        return painted(f"    + {change.key}: {_short(change.new or '')}", "green")
    if change.new is None:
        return painted(f"    - {change.key}: {_short(change.old)}", "red")
    old, new = changed_parts(change.old, change.new, _LONGEST)
    return painted(f"    ~ {change.key}:", "yellow", f" {old} → {new}")


def _short(text: str) -> str:
    return ellipsis(text, _LONGEST)


def as_data(plan: DeployPlan) -> dict[str, object]:
    """The plan as data: every step, also those without changes."""
    return {"stack": plan.stack, "changes": len(plan.changes), "steps": [step_data(step) for step in plan.steps]}


def step_data(step: Step) -> dict[str, object]:
    """One object and its changes as data."""
    return {
        "kind": step.kind,
        "name": step.name,
        "action": step.action,
        "restarts": step.restarts,
        "tasks": step.tasks,
        "note": step.note,
        "changes": [{"key": each.key, "old": each.old, "new": each.new} for each in step.changes],
    }
