"""Tests when the task states that workers report are committed. Runs on virtual time."""

import asyncio

import pytest

from flota.manager.clocks.time_slicing import do_at_once
from flota.manager.dispatcher.assignments import Assignments
from flota.manager.dispatcher.status import StatusWriter, Update
from flota.manager.store import LocalProposer, Store, Transaction
from flota.specs.syntax.ports import parse_port
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskStatus
from tests.simulation.virtual_time import VirtualClock, run
from tests.unit.manager.dispatcher.swarm import RUNNING, task


async def commits_for(tasks: int) -> int:
    """Start one task every 10 ms. Return the number of commits that record all tasks as running."""
    store = Store()
    LocalProposer(store)

    def create(transaction: Transaction) -> None:
        for number in range(tasks):
            transaction.create(task(f"t{number}", "w1"))

    await store.update(create)
    before = store.index
    writer = StatusWriter(store, VirtualClock(), "m1", lambda: sum(one.status.state < RUNNING for one in store.tasks))
    writing = asyncio.create_task(writer.run())
    reports = []
    for number in range(tasks):
        update = Update(task_id=f"t{number}", status=TaskStatus(state=RUNNING))
        reports.append(asyncio.create_task(writer.submit("w1", [update])))
        await asyncio.sleep(0.01)
    await asyncio.gather(*reports)
    writing.cancel()
    assert all(one.status.state == RUNNING for one in store.tasks)
    return store.index - before


@pytest.mark.parametrize(("tasks", "least", "most"), [(5, 5, 5), (100, 5, 12)])
def test_reports_are_batched_only_when_many_tasks_are_starting(tasks: int, least: int, most: int) -> None:
    assert least <= run(commits_for(tasks)) <= most


def test_a_starting_task_counts_as_unready_until_it_runs() -> None:
    store = Store()
    assignments = Assignments(store, lambda nodes, keys, urgency: None)
    do_at_once(assignments.begin())

    async def story() -> list[int]:
        LocalProposer(store)
        counts = []
        with store.watch("task") as changes:
            for write in (
                lambda tx: (tx.create(task("t1", "w1")), tx.create(task("t2", "w1"))),
                lambda tx: tx.update(_with_state(tx, "t1", RUNNING)),
                lambda tx: tx.update(_with_state(tx, "t2", RUNNING)),
                lambda tx: tx.remove(tx.tasks.get("t2")),
            ):
                await store.update(write)
                assignments.note(changes.drain())
                counts.append(assignments.unready)
        return counts

    assert run(story()) == [2, 1, 0, 0]


def _with_state(transaction: Transaction, id: str, state: int) -> Task:
    changed = Task()
    changed.CopyFrom(transaction.tasks.get(id))
    changed.status.state = state
    return changed


def test_the_reported_ports_count_towards_the_size_of_a_batch(monkeypatch) -> None:
    monkeypatch.setattr("flota.manager.dispatcher.status._MAX_BYTES", 120_000)
    monkeypatch.setattr("flota.manager.store.store.MAX_TRANSACTION_BYTES", 150_000)
    ports = parse_port("published=20000-21000,target=20000-21000,mode=host,allow=10.0.0.0/8")
    tasks = [task(f"t{number}", "w1") for number in range(8)]
    status, store = TaskStatus(state=RUNNING, ports={"ports": ports}), Store()

    async def story() -> None:
        LocalProposer(store)
        await store.update(lambda tx: list(map(tx.create, tasks)))
        writer = StatusWriter(store, VirtualClock(), "m1", lambda: 0)
        writing = asyncio.create_task(writer.run())
        await writer.submit("w1", [Update(task_id=task.id, status=status) for task in tasks])
        writing.cancel()

    run(story())
    assert all(task.status.ports == status.ports for task in store.tasks)
