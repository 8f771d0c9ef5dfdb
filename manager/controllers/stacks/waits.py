"""The waits of a run: for its services to converge, for a user to act after a failure, and for tasks to be removed."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial

from flota.manager.clocks.clock import Clock
from flota.manager.clocks.time_slicing import result_of
from flota.manager.controllers.stacks.running_jobs import is_under_way
from flota.manager.controllers.stacks.verdict import Failure, Judge, Observation, Wait
from flota.manager.loops.watch_loop import RETRY_DELAY
from flota.manager.operations.updates.update_status import has_failed
from flota.manager.orchestrator.confirmation_requests import unconfirmed
from flota.manager.orchestrator.rollout.results import awaits_volume
from flota.manager.store import Event, Store, WatchClosed
from flota.rpc.errors import Unavailable
from flota.specs.rollout.status import evaluate_in_steps
from flota.specs.rollout.updates import update_mark
from flota.specs.services.convergence import Convergence, Goal
from flota.specs.services.stability import Stability, Stuck
from flota.specs.services.task_warnings import about_dead_paths
from flota.specs.stacks.stack_releases import is_active
from flota.specs.syntax.units import NANO, nanoseconds_of
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.stack_pb2 import StackRun
from flota.v1.types_pb2 import NodeState

# After each check, sleep for _REST seconds plus _REST_PER_TASK for each task, so that a large stack does not overload
# the leader.
_REST, _REST_PER_TASK = 0.01, 0.0002
# The services that are read again in one turn of the event loop.
_AT_ONCE = 200


def convergence_of(store: Store, service: Service, deployed: StackRun.DeployedService | None) -> Convergence:
    """The current state of a service. `deployed` is the run's record of it, if the run has written it."""
    mark = update_mark(service) if deployed is None else deployed.update_mark
    convergence = Convergence(service, old_update=mark, nodes=store.nodes)
    _refresh(store, convergence)
    if deployed is None or not deployed.created:
        convergence.remember_history(convergence.tasks.values())
    return convergence


async def has_converged(store: Store, service: Service, deployed: StackRun.DeployedService) -> bool:
    """Whether all tasks of the service are ready."""
    convergence = convergence_of(store, service, deployed)
    convergence.stored = await _evaluate(store, convergence, 0.0)
    return (await result_of(convergence.progress_in_steps(lines=False))).converged


async def _evaluate(store: Store, convergence: Convergence, now: float) -> Rollout:
    service, tasks, waits = convergence.service, convergence.tasks.values(), partial(awaits_volume, store)
    steps = evaluate_in_steps(service, tasks, store.nodes, convergence.stored, now, awaits_volume=waits)
    return (await result_of(steps)).rollout


def _refresh(store: Store, convergence: Convergence) -> None:
    """Read the service and its tasks again. Raises Failure."""
    id = convergence.service.id
    if (service := store.services.get(id)) is None:
        raise _removed(id, convergence.service.spec.annotations.name)
    convergence.service = service
    convergence.tasks = {task.id: task for task in store.tasks.by("service", id)}


async def until_over(
    store: Store, clock: Clock, run: StackRun, wait: Wait, report: Callable[[Observation], Awaitable[None]]
) -> list[str]:
    """Report each observation until the wait is over, and return the warnings for the user. Raises Failure."""
    timeout = nanoseconds_of(run.stall_timeout) / NANO if run.HasField("stall_timeout") else None
    while True:
        with suppress(WatchClosed), store.watch("service", "task", "node", "rollout") as changes:
            services = await _services_of(store, run, wait)
            judge = Judge(store, wait, services, clock.now(), timeout)
            changed = set(services)
            while True:
                changed |= _to_survey(services, changes.drain())
                for number, (id, convergence) in enumerate(services.items(), 1):
                    if number % _AT_ONCE == 0:
                        await asyncio.sleep(0)
                    # The other services keep their surveys, or a wait would cost the square of its services.
                    convergence.only_tasks_changed = id not in changed
                    if id in changed:
                        _refresh(store, convergence)
                    # The orchestrator may not have stored a rollout yet.
                    convergence.stored = store.rollouts.get(id) or await _evaluate(store, convergence, clock.now())
                changed = set()
                if (seen := await result_of(judge.check(clock.now()))) is not None:
                    await report(seen._replace(notes=judge.unplaced_commands()))
                    await asyncio.sleep(_REST + _REST_PER_TASK * sum(len(each.tasks) for each in services.values()))
                    with suppress(TimeoutError):
                        async with asyncio.timeout(judge.next_check(clock.now())):
                            while not _concerned(services, events := await changes.next()):
                                pass
                            changed = _to_survey(services, events)
                elif await _is_confirmed(store, clock, judge.stability):
                    warnings = [text for id in wait.goals for text in services[id].warnings()]
                    tasks = (task for id in wait.goals for task in services[id].tasks.values())
                    return [*warnings, *about_dead_paths(tasks, store.nodes)]


async def _is_confirmed(store: Store, clock: Clock, stability: Stability) -> bool:
    """Whether the nodes confirm that the tasks still run. If not, the wait must continue."""
    try:
        task_ids = await unconfirmed(store, stability.to_confirm(), clock.now())
    except Unavailable:
        await asyncio.sleep(RETRY_DELAY)
        return False
    stability.doubt(task_ids)
    return not task_ids


async def _services_of(store: Store, run: StackRun, wait: Wait) -> dict[str, Convergence]:
    deployed = {each.id: each for each in run.deployed}
    names = {each.id: each.name for each in run.deployed} | {each.id: each.name for each in run.release.members}
    services = {}
    for id in dict.fromkeys([*wait.goals, *wait.gates, *wait.judged]):
        if (service := store.services.get(id)) is None:
            raise _removed(id, names.get(id, id))
        services[id] = convergence_of(store, service, deployed.get(id))
        services[id].goal = wait.goals.get(id, Goal.STABLE)
        # `Judge` detects a release member's rollback from the service's spec version.
        services[id].rollback_wanted = id in wait.judged
        await asyncio.sleep(0)
    return services


def _removed(id: str, name: str) -> Failure:
    return Failure(Stuck(f"service {name} was removed"), id, is_final=True)


def _concerned(service_ids: Collection[str], events: Iterable[Event]) -> set[str]:
    """Return the services whose progress may have changed with these events."""
    objects = [event.object for event in events]
    if any(isinstance(obj, Node) for obj in objects):
        return set(service_ids)
    return {id for obj in objects if (id := obj.service_id if isinstance(obj, Task) else obj.id) in service_ids}


def _to_survey(service_ids: Collection[str], events: Iterable[Event]) -> set[str]:
    """Like `_concerned`, without the events of rollouts, on which no survey depends."""
    return _concerned(service_ids, (event for event in events if not isinstance(event.object, Rollout)))


async def until_retried(store: Store, run: StackRun) -> None:
    """Return when the service that failed the release is resumed, updated, rolled back or removed."""

    def is_retried() -> bool:
        service = store.services.get(run.release.failed_service_id)
        if service is None:
            return True
        return update_mark(service) != run.release.failed_update_mark and not (
            has_failed(service) or service.spec.stopped
        )

    await _until(store, is_retried, "service")


async def until_redirected(store: Store, run: StackRun) -> None:
    """Return when a user or another run has ended, aborted, promoted or superseded the run."""

    def control_state(one: StackRun | None) -> object:
        return one and (
            list(one.batch_ids),
            one.release.has_failed,
            one.release.awaits_promotion,
            is_active(one.release),
        )

    await _until(store, lambda: control_state(store.stack_runs.get(run.id)) != control_state(run), "stack_run")


async def _until(store: Store, condition: Callable[[], bool], *kinds: str) -> None:
    while True:
        with suppress(WatchClosed), store.watch(*kinds) as changes:
            while not condition():
                await changes.next()
            return


async def until_task_ends(store: Store, id: str) -> None:
    """Return when the task has ended or is told to stop, or when its node is down."""
    await _until(store, lambda: (task := store.tasks.get(id)) is None or not is_under_way(store, task), "task", "node")


async def until_tasks_gone(store: Store, service_ids: Sequence[str], stopped_is_enough: bool) -> None:
    """Wait until the services' tasks are removed or, with `stopped_is_enough`, stopped.

    Tasks on down nodes are ignored, because those nodes may never return.
    """

    def counts(task: Task) -> bool:
        node = store.nodes.get(task.node_id)
        lost = node.status.state == NodeState.NODE_STATE_DOWN if node is not None else bool(task.node_id)
        return not lost and not (stopped_is_enough and is_terminal(task))

    while True:
        with suppress(WatchClosed), store.watch("task", "node") as changes:
            while any(counts(task) for id in service_ids for task in store.tasks.by("service", id)):
                await changes.next()
                await asyncio.sleep(_REST)
                changes.drain()
            return
