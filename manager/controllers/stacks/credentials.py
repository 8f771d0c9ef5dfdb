"""The passwords and registry logins of a deploy: those that it takes from running services, and those it hides."""

import asyncio
import json
from dataclasses import replace

from flota.manager.access.redaction import confidential_options, would_reveal
from flota.manager.operations.images.registry_logins import stack_login
from flota.manager.store import Transaction
from flota.rpc.auth.callers import Caller
from flota.specs.access import passwords
from flota.stacks.hidden_values import restore_values
from flota.stacks.key_changes import Change
from flota.stacks.model import Stack, StackState
from flota.stacks.plan import DeployPlan, Step
from flota.v1.objects_pb2 import Service


async def add_credentials(
    tx: Transaction, caller: Caller, stack: Stack, state: StackState, *, inherits_logins: bool
) -> None:
    """Restore what was hidden in the stack's specs. With `inherits_logins`, give new services the stack's login."""
    for spec in stack.services:
        container = spec.task.container
        if (service := state.services.get(spec.annotations.name)) is not None:
            restore_values(spec, service.spec)
            if not would_reveal(tx, caller, spec, service.spec):
                passwords.restore(spec.task, service.spec.task)
        elif inherits_logins and not container.registry_auth:
            container.registry_auth = stack_login(tx, caller, spec)
        await asyncio.sleep(0)


def without_passwords(plan: DeployPlan, caller: Caller, state: StackState) -> DeployPlan:
    """Return the plan with differences that the caller may see. The specs that it writes keep their passwords."""

    def shown(step: Step) -> Step:
        if step.declared is None:
            return step
        specs = step.declared, state.services.get(step.name, Service()).spec
        secret = [options for spec in specs for options in confidential_options(caller, plan.stack, spec.task)]
        # A difference between two lists quotes their values as JSON.
        secret += [
            {key: json.dumps(value, ensure_ascii=False)[1:-1] for key, value in options.items()} for options in secret
        ]

        def hidden(text: str | None) -> str | None:
            return text and passwords.hidden_in_text(text, secret)

        changes = (Change(change.key, hidden(change.old), hidden(change.new)) for change in step.changes)
        return replace(step, changes=tuple(changes))

    return replace(plan, steps=tuple(map(shown, plan.steps)))
