"""The waits of a run: for the verdict on its services, for a user after a failure, and for removed tasks to go."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress

from flota.manager.clock import Clock
from flota.manager.controllers.stacks.verdict import Failure, Judge, Observation, Wait
from flota.manager.orchestrator.confirmation_requests import unconfirmed
from flota.manager.orchestrator.update.update_status import has_failed
from flota.manager.store import Event, Store, WatchClosed
from flota.manager.watch_loop import RETRY_DELAY
from flota.rpc.errors import Unavailable
from flota.specs.services.convergence import Convergence, Goal, update_mark
from flota.specs.services.stability import Stability, Stuck
from flota.specs.stack_releases import is_active
from flota.specs.syntax.units import NANO, nanoseconds_of
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.stack_pb2 import StackRun
from flota.v1.store_pb2 import StoreAction
from flota.v1.task_states import is_terminal
from flota.v1.types_pb2 import NodeState

# Seconds of rest after a check, and more for each task that it read: a large stack must not occupy the leader.
_REST, _REST_PER_TASK = 0.01, 0.0002


def convergence_of(store: Store, service: Service, deployed: StackRun.DeployedService | None) -> Convergence:
    """The current state of a service. `deployed` is the run's record of it, if the run has written it."""
    mark = update_mark(service) if deployed is None else deployed.update_mark
    convergence = Convergence(service, old_update=mark)
    convergence.nodes = {node.id: node for node in store.nodes}
    tasks = store.tasks.by("service", service.id)
    if deployed is None or not deployed.created:
        convergence.remember_history(tasks)
    for task in tasks:
        convergence.observe_task(task)
    return convergence


async def until_over(
    store: Store, clock: Clock, run: StackRun, wait: Wait, report: Callable[[Observation], Awaitable[None]]
) -> None:
    """Return when the wait is over, and report each observation until then. Raises Failure."""
    timeout = nanoseconds_of(run.stall_timeout) / NANO if run.HasField("stall_timeout") else None
    while True:
        with suppress(WatchClosed), store.watch("service", "task", "node") as changes:
            services = await _services_of(store, run, wait)
            judge = Judge(store, wait, services, clock.now(), timeout)
            _observe(services, changes.drain())
            while True:
                if (seen := judge.check(clock.now())) is not None:
                    await report(seen)
                    await asyncio.sleep(_REST + _REST_PER_TASK * sum(len(each.tasks) for each in services.values()))
                    with suppress(TimeoutError):
                        async with asyncio.timeout(judge.next_check(clock.now())):
                            while not _observe(services, await changes.next()):
                                pass
                elif await _is_confirmed(store, clock, judge.stability):
                    return
                _observe(services, changes.drain())


async def _is_confirmed(store: Store, clock: Clock, stability: Stability) -> bool:
    """Whether the nodes confirm the tasks of a wait that is over. If not, the wait has to continue."""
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
        # The judge recognizes the rollback of a member by its spec version.
        services[id].rollback_wanted = id in wait.judged
        await asyncio.sleep(0)
    return services


def _removed(id: str, name: str) -> Failure:
    return Failure(Stuck(f"service {name} was removed"), id, is_final=True)


def _observe(services: Mapping[str, Convergence], events: Iterable[Event]) -> bool:
    """Whether any event concerned the services. Raises Failure."""
    concerned = False
    for event in events:
        thing, removed = event.object, event.kind == StoreAction.KIND_REMOVE
        if isinstance(thing, Task) and thing.service_id in services:
            services[thing.service_id].observe_task(thing, removed)
        elif isinstance(thing, Service) and thing.id in services:
            if removed:
                raise _removed(thing.id, thing.spec.annotations.name)
            services[thing.id].service = thing
        elif isinstance(thing, Node):
            for convergence in services.values():
                convergence.nodes[thing.id] = thing
        else:
            continue
        concerned = True
    return concerned


async def until_retried(store: Store, run: StackRun) -> None:
    """Return when the service that failed the release is resumed, updated, rolled back or removed."""

    def is_retried() -> bool:
        service = store.services.get(run.release.failed_service_id)
        if service is None:
            return True
        return update_mark(service) != run.release.failed_update_mark and not (
            has_failed(service) or service.spec.stopped
        )

    await _until(store, "service", is_retried)


async def until_redirected(store: Store, run: StackRun) -> None:
    """Return when a user or another run has ended, aborted, promoted or superseded the run."""

    def course(one: StackRun | None) -> object:
        return one and (list(one.batch_ids), one.release.has_failed, is_active(one.release))

    await _until(store, "stack_run", lambda: course(store.stack_runs.get(run.id)) != course(run))


async def _until(store: Store, kind: str, condition: Callable[[], bool]) -> None:
    while True:
        with suppress(WatchClosed), store.watch(kind) as changes:
            while not condition():
                await changes.next()
            return


async def until_tasks_gone(store: Store, service_ids: Sequence[str], stopped_is_enough: bool) -> None:
    """Tasks on nodes that are down are not waited for: those may never come back."""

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
