"""The steps of a hand-back. All effects go through a `Machine`.

The command can be killed at any point. flota's volumes never change, and until the journal leaves their phase, each run
copies all of them again. Docker's directories change only after every copy is complete, and are renamed, not removed.
"""

from dataclasses import replace
from typing import Protocol

from flota.admin.take_over.containers import Container
from flota.admin.take_over.hand_back.plan import Plan, readers_and_writers
from flota.admin.take_over.journal import Phase
from flota.admin.take_over.steps import Host, clear_restart_policies, leave_flota, record_containers, return_to_docker
from flota.terminal.failures import CommandFailed, fail_with


class Machine(Host, Protocol):
    """Docker and flota on one machine."""

    async def copy_first(self, directory: str) -> None:
        """Create a new directory beside Docker's, and make a first copy of its volume if that is possible."""

    async def has_stack_changed(self) -> bool:
        """Whether a service has other mounts than when the plan was made."""

    async def stage(self, directory: str) -> None:
        """Complete the copy beside Docker's directory."""

    async def replace(self, directory: str) -> None:
        """Put the copy in the place of Docker's directory, and keep that under another name."""

    async def discard(self, directory: str) -> None:
        """Remove what is left of the copy beside Docker's directory."""


async def hand_back(plan: Plan, machine: Machine) -> None:
    """Execute the plan. After a failure, the journal lets the next run continue."""
    journal = plan.facts.journal
    if plan.facts.involves_flota:
        try:
            await _copy_while_serving(plan, machine)
            await _leave_flota(plan, machine)
        finally:
            for directory in plan.copies:
                await machine.discard(directory)
    elif journal.phase is Phase.COPYING:
        # A second take-over has begun while the guard of the first was in place.
        await machine.lift_guard()
    if plan.needs_recreation:
        journal.containers = [replace(former, was_running=False) for former in journal.containers]
    await return_to_docker(journal, machine)


async def _copy_while_serving(plan: Plan, machine: Machine) -> None:
    """Make the first passes. They may take long, so check afterwards that the plan still holds."""
    if not plan.copies:
        return
    for directory in plan.copies:
        await machine.copy_first(directory)
    if await machine.has_stack_changed():
        raise CommandFailed("the stack's mounts have changed since the plan was made: run the command again")
    containers = await machine.containers()
    stopped_later = {container.id for container in plan.facts.own if container.is_running}
    fail_with(readers_and_writers(plan.copies, [other for other in containers if other.id not in stopped_later]))


async def _leave_flota(plan: Plan, machine: Machine) -> None:
    facts = plan.facts
    journal = facts.journal
    if not journal.is_in_flota:
        # The stack was deployed without a take-over. The phase records whose data the user has chosen.
        journal.phase = Phase.DEPLOYING if plan.copies else Phase.STOPPING
        journal.has_served = journal.is_in_flota
    journal.is_returning = True
    journal.returns = plan.copies
    if plan.copies:
        # The next take-over replaces the volumes of the journal, and keeps their data under another name.
        unshared = {name: path for path, name in plan.copies.items() if name not in facts.shared_volumes}
        journal.volumes = unshared | {name: path for name, path in journal.volumes.items() if facts.has_volume(name)}
    machine.save(journal)
    if plan.copies:
        await _stop_docker(plan, machine)
    machine.say("Removing flota's services")
    await machine.remove_stack()
    if plan.copies:
        await _move_data(plan, machine)
    record_containers(journal, await _own_containers(plan, machine))
    leave_flota(journal, machine)


async def _stop_docker(plan: Plan, machine: Machine) -> None:
    """Stop the containers that the user has started since the take-over, so that not even a reboot starts them."""
    journal = plan.facts.journal
    containers = plan.facts.own
    record_containers(journal, containers)
    machine.save(journal)
    await clear_restart_policies(containers, machine)
    await machine.stop([container for container in containers if container.is_running])


async def _move_data(plan: Plan, machine: Machine) -> None:
    journal = plan.facts.journal
    for directory in plan.copies:
        await machine.stage(directory)
    fail_with(readers_and_writers(plan.copies, await machine.containers()))
    journal.is_replacing = True
    machine.save(journal)
    for directory in plan.copies:
        await machine.replace(directory)


async def _own_containers(plan: Plan, machine: Machine) -> list[Container]:
    return [container for container in await machine.containers() if container.project == plan.facts.project]
