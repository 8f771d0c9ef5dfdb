"""The steps of a take-over, and the return to Docker. All effects go through a `Machine`.

Three rules make it safe to kill the command at any point:

* The journal enters a phase before the first effect of that phase, and every effect can be repeated.
* The command runs flota's services only in the phases DEPLOYING and DONE. In these, Docker's containers are stopped
  and have no restart policy, so not even a reboot starts a second writer, and nothing is copied from Docker.
* A failure leaves these phases only if no client's write is lost by that.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Protocol

from flota.admin.take_over.containers import NO_RESTART, Container
from flota.admin.take_over.facts import is_of
from flota.admin.take_over.guard import original_name
from flota.admin.take_over.journal import FormerState, Journal, Phase
from flota.admin.take_over.mounts import other_writers
from flota.admin.take_over.plan import Plan, stop_order
from flota.base.wall_time import wall_time
from flota.terminal.failures import CommandFailed, fail_with


class Host(Protocol):
    """Docker and flota on one machine, as far as both directions need them."""

    def save(self, journal: Journal) -> None:
        """Raises CommandFailed."""

    def say(self, text: str) -> None: ...

    async def containers(self) -> list[Container]:
        """Return all of Docker's containers."""

    async def set_restart(self, container_id: str, policy: str) -> None: ...

    async def stop(self, containers: Sequence[Container]) -> None:
        """Stop Docker's containers. Even if it is cancelled, it returns only when Docker has finished."""

    async def start(self, container: FormerState) -> None:
        """Start a container, once the services that it depends on are healthy or have completed."""

    async def lift_guard(self) -> None:
        """Let Docker start the project again."""

    async def remove_stack(self) -> None:
        """Remove the stack, and wait until its tasks have ended."""


class Machine(Host, Protocol):
    """The effects that only a take-over has."""

    async def prepare(self) -> None:
        """Give flota the stack's images and external networks."""

    async def copy(self, volume: str, source: str, *, may_replace: bool) -> bool:
        """Copy a directory to flota's volume, and return whether it stayed unchanged meanwhile.

        Without `may_replace`, fail if a task has used the volume.
        """

    async def has_files(self, path: str) -> bool: ...

    async def install_guard(self) -> list[str]:
        """Keep Docker from starting the project. Return the names of the placeholders; none if Docker refuses."""

    async def deploy(self) -> None:
        """Deploy the stack, and wait until it has converged."""

    async def has_converged(self) -> bool:
        """Whether a deploy of the stack has ever succeeded."""

    async def reason_to_stay(self) -> str:
        """Return why clients may have written to flota's volumes, or "". It also works after the stack's removal."""


async def take_over(plan: Plan, machine: Machine) -> None:
    """Execute the plan. After a failure or a cancellation, return to Docker if that is safe, and raise the cause."""
    journal = plan.journal
    if plan.only_deploys:
        # The deploy of a killed command may have succeeded. Docker's data may be days behind by now.
        journal.has_served = journal.has_served or journal.is_replacing or await machine.has_converged()
    elif journal.phase is Phase.DEPLOYING:
        await machine.remove_stack()
        leave_flota(journal, machine)
    try:
        await machine.prepare()
        if plan.only_deploys:
            known = {former.id for former in journal.containers}
            record_containers(journal, [container for container in plan.facts.own if container.id not in known])
            _enter(Phase.DEPLOYING, journal, machine)
            await clear_restart_policies(plan.facts.own, machine)
        else:
            await _move_data(plan, machine)
        await _guard(plan, machine)
        await machine.deploy()
    except Exception, asyncio.CancelledError:
        if journal.phase is Phase.DEPLOYING:
            await _withdraw_unless_reached(journal, machine)
        if not journal.is_in_flota:
            await return_to_docker(journal, machine)
        raise
    _enter(Phase.DONE, journal, machine)


def leave_flota(journal: Journal, host: Host) -> None:
    """Record that the stack is removed, and that Docker has the data to go on with."""
    journal.used = list(journal.volumes)
    journal.has_served = False
    journal.is_replacing = False
    journal.returns = {}
    journal.phase = Phase.STOPPING
    # A full disk must not keep Docker stopped. The next run sees that Docker has run.
    with suppress(CommandFailed):
        host.save(journal)


async def return_to_docker(journal: Journal, host: Host) -> None:
    """Restore Docker's containers, if they were stopped. flota must run nothing. Raises what prevents that."""
    if journal.phase is not Phase.STOPPING:
        return
    host.say("Starting Docker's containers again")
    await host.lift_guard()
    journal.placeholders = []
    failures = []
    for former in _start_order(journal, await host.containers()):
        try:
            await host.set_restart(former.id, former.restart)
            if former.was_running:
                await host.start(former)
        except CommandFailed as failure:
            failures.append(str(failure))
    if failures:
        raise CommandFailed("; ".join(failures))
    with suppress(CommandFailed):
        _enter(Phase.COPYING, journal, host)


def _start_order(journal: Journal, containers: Sequence[Container]) -> list[FormerState]:
    """Return the existing containers, each after its dependencies. Those that may wait for one must delay no other."""
    by_id = {container.id: container for container in containers}
    existing = [former for former in journal.containers if former.id in by_id]
    waiting: set[str] = set()
    for container in (by_id[former.id] for former in existing):
        dependencies = container.dependencies
        if waiting & dependencies.keys() or set(dependencies.values()) - {"service_started"}:
            waiting.add(container.service)
    return sorted(existing, key=lambda former: by_id[former.id].service in waiting)


def record_containers(journal: Journal, containers: Sequence[Container]) -> None:
    """Record containers that the user has created or started since the take-over, so that a return restores them."""
    states = {former.id: former for former in journal.containers}
    present = {container.id for container in containers}
    for container in containers:
        earlier = journal.former_state(container.id, original_name(container))
        # A new container takes the place of one that is gone, but not of one that was only renamed.
        is_successor = earlier is not None and earlier.id not in present
        states[earlier.id if earlier and is_successor else container.id] = _former_state(container, earlier)
    journal.containers = list(states.values())


async def clear_restart_policies(containers: Sequence[Container], host: Host) -> None:
    """Keep a reboot from starting these containers."""
    for container in containers:
        if container.restart != NO_RESTART:
            await host.set_restart(container.id, NO_RESTART)


async def _withdraw_unless_reached(journal: Journal, machine: Machine) -> None:
    """Remove the stack after a failure, unless clients may have written to it."""
    if reason := "the stack has served before" if journal.has_served else await machine.reason_to_stay():
        _stay(reason, journal, machine)
        return
    machine.say("Removing flota's services")
    # Stopping them is not enough: the leader would go on to create the remaining ones.
    await machine.remove_stack()
    # The first client may have come during the removal.
    if reason := await machine.reason_to_stay():
        _stay(reason, journal, machine)
        with suppress(Exception):
            await machine.deploy()
    else:
        leave_flota(journal, machine)


def _stay(reason: str, journal: Journal, machine: Machine) -> None:
    machine.say(f"Not returning to Docker: {reason}")
    journal.has_served = True
    with suppress(CommandFailed):
        machine.save(journal)


async def _guard(plan: Plan, machine: Machine) -> None:
    """Keep Docker from starting the project, and check that it has not done so since the last copy."""
    plan.journal.placeholders = await machine.install_guard()
    machine.save(plan.journal)
    for container in await machine.containers():
        if is_of(container, plan.facts.stack) and container.is_running:
            raise CommandFailed(f"{original_name(container)} was started after the last copy: stop what starts it")


async def _move_data(plan: Plan, machine: Machine) -> None:
    journal = plan.journal
    # A volume whose source has changed in the files does not continue the earlier copy.
    journal.used += [name for name, source in plan.data.copies.items() if journal.volumes.get(name, source) != source]
    journal.used += [name for name in plan.replaced if name not in journal.used]
    journal.volumes |= plan.data.copies
    journal.used_in_place = plan.used_in_place
    journal.docker_volumes = plan.docker_volumes
    journal.docker_images = plan.docker_images
    machine.save(journal)
    await _copy_volumes(plan, machine)
    stopped = await _stop_docker(plan, machine)
    # Some programs, such as Redis, write their data only when they stop.
    fail_with([refusal for path, refusal in plan.data.must_stay_empty.items() if await machine.has_files(path)])
    for source in await _copy_volumes(plan, machine):
        raise CommandFailed(f"a program wrote to {source} although the project is stopped: stop that program")
    if any(one.is_running or stopped.get(one.id) != one.started_at for one in await _own_containers(plan, machine)):
        raise CommandFailed("a container of the project was started during the last copy: stop what starts it")
    # The way back must not restore the copy of an earlier attempt, whose files had other volumes.
    journal.volumes = dict(plan.data.copies)
    journal.copied_at = wall_time()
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
    await clear_restart_policies(containers, machine)
    for group in groups:
        await machine.stop(group)
    return {container.id: container.started_at for container in await _own_containers(plan, machine)}


def _former_state(container: Container, earlier: FormerState | None) -> FormerState:
    """Return the state to restore. An interrupted run may already have stopped the container and cleared its policy."""
    restart = earlier.restart if earlier is not None and container.restart == NO_RESTART else container.restart
    was_running = container.is_running or (earlier is not None and earlier.was_running)
    return FormerState(container.id, original_name(container), restart, was_running, container.started_at)


async def _own_containers(plan: Plan, machine: Machine) -> list[Container]:
    """Return the project's containers as they are now. Raises CommandFailed if another writer has appeared."""
    containers = await machine.containers()
    others = [container for container in containers if not is_of(container, plan.facts.stack)]
    for refusal in other_writers(plan.guarded, others):
        raise CommandFailed(refusal)
    return [container for container in containers if is_of(container, plan.facts.stack)]


def _enter(phase: Phase, journal: Journal, host: Host) -> None:
    journal.phase = phase
    journal.is_returning = False
    host.save(journal)
