"""Shows the plan of a take-over, and refuses one that is known to fail. It changes nothing."""

import copy
from dataclasses import replace

from flota.admin.take_over.machine import RealMachine
from flota.admin.take_over.plan import Plan, unknown_project
from flota.admin.take_over.plan_text import plan_lines
from flota.client.errors import Missing
from flota.client.stacks import actions
from flota.client.stacks.git_sync import followed
from flota.specs.access.ownership import STACK
from flota.specs.findings import (
    Severity,
    at_least,
    grouped,
)
from flota.specs.messages.command_lines import shell_words
from flota.stacks.model import Stack
from flota.terminal.failures import CommandFailed, fail_with
from flota.terminal.output.screen import echo
from flota.terminal.session import warn
from flota.terminal.stacks.shipping import ship_files


async def review(machine: RealMachine, *, is_attempt: bool) -> None:
    """Print the plan and its warnings. Raises CommandFailed with all refusals."""
    plan = machine.plan
    if refusal := unknown_project(plan):
        raise CommandFailed(refusal)
    if await machine.docker.maps_users():
        raise CommandFailed(
            "this Docker is rootless or uses userns-remap, so its files have other owners than flota's containers "
            "need: fill the volumes with flota volume import, from a tar that runs inside a container"
        )
    echo(*plan_lines(plan))
    for warning in plan.warnings:
        warn(warning)
    fail_with(plan.refusals or await _refusals_of_deploy(machine, is_attempt))


async def _refusals_of_deploy(machine: RealMachine, is_attempt: bool) -> list[str]:
    """Have the leader validate the deploy while Docker still serves. Prints its warnings."""
    session = machine.session
    stack = _as_prepared(machine.plan)
    if stack.name in await followed(session):
        return [f"stack {stack.name} follows a repository: run flota stack rm {shell_words(stack.name)} first"]
    try:
        await actions.check_external(session, stack, "is declared as external")
    except Missing as error:
        return [str(error)]
    if machine.shipping:
        await ship_files(session, stack, preview=True)
    options = replace(machine.options, resolve_image="never")
    made, findings = await actions.plan(session, stack, options, is_attempt=is_attempt)
    printer = machine.printer
    warnings = at_least(Severity.WARNING, findings)
    for finding in grouped(warning for warning in warnings if warning not in printer.warned):
        printer.warn(finding)
    printer.warned.update(warnings)
    return [f"{step.kind} {step.name}: {step.note}" for step in made.steps if step.action == "refuse"]


def _as_prepared(plan: Plan) -> Stack:
    """Return a copy of the stack that does not depend on the networks and volumes which the take-over will create."""
    original = plan.facts.stack
    stack = replace(original, services=copy.deepcopy(original.services))
    stack.external = [(kind, name) for kind, name in stack.external if kind != "network" or name not in plan.networks]
    created = copy.deepcopy(list(plan.networks.values()))
    for spec in created:
        spec.annotations.labels[STACK] = stack.name
    stack.networks = [*stack.networks, *created]
    for service in stack.services:
        for mount in service.task.container.mounts:
            if mount.source in plan.data.copies:
                mount.volume_labels[STACK] = stack.name
    return stack
