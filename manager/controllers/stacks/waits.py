"""The waits of a run: for services to reach a goal, and for the tasks of removed services to go."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress

from flota.manager.clock import Clock
from flota.manager.store import Event, Store, WatchClosed
from flota.specs.services.convergence import Convergence, Goal
from flota.specs.services.stability import Stability, Stuck
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.stack_pb2 import StackRun
from flota.v1.store_pb2 import StoreAction
from flota.v1.task_states import is_terminal
from flota.v1.types_pb2 import NodeState

# Seconds of rest after a check, and more for each task that it read: a large stack must not occupy the leader.
_REST, _REST_PER_TASK = 0.01, 0.0002


def convergence_of(store: Store, deployed: StackRun.DeployedService, goal: Goal = Goal.STABLE) -> Convergence:
    """The current state of a service of the run. Raises Stuck if it was removed."""
    service = store.services.get(deployed.id)
    if service is None:
        raise Stuck(f"service {deployed.name} was removed")
    convergence = Convergence(service, old_update=deployed.update_mark, goal=goal)
    convergence.nodes = {node.id: node for node in store.nodes}
    tasks = store.tasks.by("service", service.id)
    if not deployed.created:
        convergence.remember_history(tasks)
    for task in tasks:
        convergence.observe_task(task)
    return convergence


async def until_converged(
    store: Store, clock: Clock, goals: Sequence[tuple[StackRun.DeployedService, Goal]], stall_timeout: float | None
) -> None:
    """Return when every service has reached its goal. Raises Stuck."""
    while True:
        with suppress(WatchClosed), store.watch("service", "task", "node") as changes:
            services = {}
            for deployed, goal in goals:
                services[deployed.id] = convergence_of(store, deployed, goal)
                await asyncio.sleep(0)
            stability = Stability(services, clock.now(), stall_timeout)
            _observe(services, changes.drain())
            while not stability.check(clock.now()):
                await asyncio.sleep(_REST + _REST_PER_TASK * sum(len(each.tasks) for each in services.values()))
                with suppress(TimeoutError):
                    async with asyncio.timeout(stability.next_check(clock.now())):
                        while not _observe(services, await changes.next()):
                            pass
                _observe(services, changes.drain())
            return


def _observe(services: Mapping[str, Convergence], events: Iterable[Event]) -> bool:
    """Whether any event concerned the services. Raises Stuck."""
    concerned = False
    for event in events:
        thing, removed = event.object, event.kind == StoreAction.KIND_REMOVE
        if isinstance(thing, Task) and thing.service_id in services:
            services[thing.service_id].observe_task(thing, removed)
        elif isinstance(thing, Service) and thing.id in services:
            if removed:
                raise Stuck(f"service {thing.spec.annotations.name} was removed")
            services[thing.id].service = thing
        elif isinstance(thing, Node):
            for convergence in services.values():
                convergence.nodes[thing.id] = thing
        else:
            continue
        concerned = True
    return concerned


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
