"""The steps of a take-over, and the return to Docker after a failure. All effects go through a `Machine`.

Two rules make it safe to kill the command at any point:

* The journal enters a phase before the first effect of that phase, and every effect can be repeated.
* flota's services exist only in the phases DEPLOYING and DONE. In these, Docker's containers are stopped and have no
  restart policy, so not even a reboot starts a second writer. Nothing is copied in these phases.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from flota.cli.failures import CommandFailed
from flota.cli.take_over.containers import NO_RESTART, Container
from flota.cli.take_over.facts import is_of
from flota.cli.take_over.journal import FormerState, Journal, Phase
from flota.cli.take_over.mounts import other_writers
from flota.cli.take_over.plan import Plan, stop_order


class Machine(Protocol):
    """Docker and flota on one machine."""

    def save(self, journal: Journal) -> None:
        """Raises CommandFailed."""

    def say(self, text: str) -> None: ...

    async def prepare(self) -> None:
        """Give flota the stack's images and external networks."""

    async def copy(self, volume: str, source: str, *, may_replace: bool) -> bool:
        """Copy a directory to flota's volume, and return whether it stayed unchanged meanwhile.

        Without `may_replace`, fail if a task has used the volume.
        """

    async def containers(self) -> list[Container]:
        """Return all of Docker's containers."""

    async def set_restart(self, container_id: str, policy: str) -> None: ...

    async def stop(self, containers: Sequence[Container]) -> None:
        """Stop Docker's containers. Even if it is cancelled, it returns only when Docker has finished."""

    async def start(self, container: FormerState) -> None: ...

    async def deploy(self) -> None:
        """Deploy the stack, and wait until it has converged."""

    async def has_converged(self) -> bool:
        """Whether a deploy of the stack has ever succeeded."""

    async def remove_stack(self) -> None:
        """Remove the stack, and wait until its tasks have ended."""


async def take_over(plan: Plan, machine: Machine) -> None:
    """Execute the plan. After a failure or a cancellation, return to Docker and raise the cause."""
    journal = plan.journal
    # The command was killed, but its deploy succeeded. Docker's data may be days behind by now.
    must_stay = plan.only_deploys and await machine.has_converged()
    try:
        if journal.phase is Phase.DEPLOYING and not plan.only_deploys:
            await _withdraw(journal, machine)
            machine.save(journal)
        await machine.prepare()
        if plan.only_deploys:
            _follow_recreated(journal, plan.facts.own, machine)
            await _clear_restart_policies(plan.facts.own, machine)
        else:
            await _move_data(plan, machine)
        await machine.deploy()
    except (Exception, asyncio.CancelledError):
        if must_stay:
            machine.say("Docker's containers stay stopped: flota has already served the stack, so its data is newer")
        else:
            await return_to_docker(journal, machine)
        raise
    _enter(Phase.DONE, journal, machine)


async def return_to_docker(journal: Journal, machine: Machine) -> None:
    """Remove flota's services, and then restore Docker's containers. Raises what prevents that."""
    if journal.phase is Phase.DEPLOYING:
        await _withdraw(journal, machine)
        # A full disk must not keep Docker stopped. The next run sees that Docker has run, and copies again.
        with suppress(CommandFailed):
            machine.save(journal)
    if journal.phase is not Phase.STOPPING:
        return
    machine.say("Starting Docker's containers again")
    existing = {container.id for container in await machine.containers()}
    failures = []
    for former in (former for former in journal.containers if former.id in existing):
        try:
            await machine.set_restart(former.id, former.restart)
            if former.was_running:
                await machine.start(former)
        except CommandFailed as failure:
            failures.append(str(failure))
    if failures:
        raise CommandFailed("; ".join(failures))
    with suppress(CommandFailed):
        _enter(Phase.COPYING, journal, machine)


async def _withdraw(journal: Journal, machine: Machine) -> None:
    """Remove the stack. Stopping its services is not enough: the leader would go on to create the remaining ones."""
    machine.say("Removing flota's services")
    await machine.remove_stack()
    journal.used = list(journal.volumes)
    journal.phase = Phase.STOPPING


async def _move_data(plan: Plan, machine: Machine) -> None:
    journal = plan.journal
    # A volume whose source has changed in the files does not continue the earlier copy.
    journal.used += [name for name, source in plan.data.copies.items() if journal.volumes.get(name, source) != source]
    journal.volumes |= plan.data.copies
    journal.docker_volumes = plan.docker_volumes
    journal.docker_images = plan.docker_images
    machine.save(journal)
    await _copy_volumes(plan, machine)
    stopped = await _stop_docker(plan, machine)
    for source in await _copy_volumes(plan, machine):
        raise CommandFailed(f"a program wrote to {source} although the project is stopped: stop that program")
    if any(one.is_running or stopped.get(one.id) != one.started_at for one in await _own_containers(plan, machine)):
        raise CommandFailed("a container of the project was started during the last copy: stop what starts it")
    # The way back must not restore the copy of an earlier attempt, whose files had other volumes.
    journal.volumes = dict(plan.data.copies)
    _enter(Phase.DEPLOYING, journal, machine)


async def _copy_volumes(plan: Plan, machine: Machine) -> list[str]:
    """Copy all volumes. Return the sources that changed during their copy."""
    journal = plan.journal
    changed = []
    for volume, source in plan.data.copies.items():
        if not await machine.copy(volume, source, may_replace=volume in journal.used):
            changed.append(source)
        if volume in journal.used:
            journal.used = [name for name in journal.used if name != volume]
            machine.save(journal)
    return changed


async def _stop_docker(plan: Plan, machine: Machine) -> dict[str, str]:
    """Stop the project for good. Return the time of each container's last start, by id."""
    journal = plan.journal
    containers = await _own_containers(plan, machine)
    if {container.id for container in containers} != {container.id for container in plan.facts.own}:
        raise CommandFailed("the project's containers have changed since the plan was made: run the command again")
    groups = stop_order(plan.facts, containers)
    earlier = {former.id: former for former in journal.containers if journal.phase is Phase.STOPPING}
    journal.containers = [_former_state(one, earlier.get(one.id)) for group in reversed(groups) for one in group]
    _enter(Phase.STOPPING, journal, machine)
    await _clear_restart_policies(containers, machine)
    for group in groups:
        await machine.stop(group)
    return {container.id: container.started_at for container in await _own_containers(plan, machine)}


def _follow_recreated(journal: Journal, containers: Sequence[Container], machine: Machine) -> None:
    """Record the containers that the user has created anew, so that a return to Docker restores and starts them."""
    by_name = {container.name: container for container in containers}
    for position, former in enumerate(journal.containers):
        if (container := by_name.get(former.name)) is not None and container.id != former.id:
            journal.containers[position] = _former_state(container, former)
            machine.save(journal)


async def _clear_restart_policies(containers: Sequence[Container], machine: Machine) -> None:
    for container in containers:
        if container.restart != NO_RESTART:
            await machine.set_restart(container.id, NO_RESTART)


def _former_state(container: Container, earlier: FormerState | None) -> FormerState:
    """Return the state to restore. An interrupted run may already have stopped the container and cleared its policy."""
    restart = earlier.restart if earlier is not None and container.restart == NO_RESTART else container.restart
    was_running = container.is_running or (earlier is not None and earlier.was_running)
    return FormerState(container.id, container.name, restart, was_running, container.started_at)


async def _own_containers(plan: Plan, machine: Machine) -> list[Container]:
    """Return the project's containers as they are now. Raises CommandFailed if another writer has appeared."""
    containers = await machine.containers()
    others = [container for container in containers if not is_of(container, plan.facts.stack)]
    for refusal in other_writers(plan.guarded, others):
        raise CommandFailed(refusal)
    return [container for container in containers if is_of(container, plan.facts.stack)]


def _enter(phase: Phase, journal: Journal, machine: Machine) -> None:
    journal.phase = phase
    machine.save(journal)
