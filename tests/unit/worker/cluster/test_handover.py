"""Handing over a node's tasks before a shutdown, and the state that survives a worker restart."""

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from flota.v1.types_pb2 import TaskState
from flota.worker.cluster.handover import Handover
from tests.unit.worker.node import Node, virtual
from tests.unit.worker.workers import Worker, named, settle, update

SHUTDOWN = TaskState.TASK_STATE_SHUTDOWN


class Managers:
    """Fake managers. `listen` says whether one is connected. `on_message` records the announcements."""

    def __init__(self, listen: bool = True) -> None:
        self.listen = listen
        self.on_message: list[bool] = []


class NoContainers:
    """A node without standalone containers."""

    def shut_down(self) -> list[Coroutine[Any, Any, bool]]:
        return []

    def cancel_shutdown(self) -> None:
        """Do nothing: there are no containers."""


def handing_over(path: Path, worker: Worker, managers: Managers) -> Handover:
    made = Handover(
        path, worker.tasks, NoContainers(), lambda: managers.listen, lambda: managers.on_message.append(made.announced)
    )
    return made


async def running(path: Path, *names: str) -> Worker:
    worker = Worker(path, Node())
    worker.tasks.apply(update(*map(named, names)), complete=True)
    await settle()
    assert worker.tasks.running == len(names)
    return worker


@virtual
async def test_tasks_keep_running_until_the_managers_stop_them(tmp_path: Path) -> None:
    worker, managers = await running(tmp_path, "a", "b"), Managers()
    handing = asyncio.create_task(handing_over(tmp_path, worker, managers).begin(60))
    await asyncio.sleep(30)
    assert managers.on_message == [True]
    assert worker.tasks.running == 2
    for name in ("a", "b"):
        unwanted = named(name)
        unwanted.desired_state = SHUTDOWN
        worker.tasks.apply(update(unwanted), complete=False)
    assert await handing == (2, 0)
    assert worker.node.notes.count("SIGTERM") == 2
    assert "SIGKILL" not in worker.node.notes


@virtual
async def test_without_managers_tasks_are_soon_stopped_gracefully(tmp_path: Path) -> None:
    worker, loop = await running(tmp_path, "a", "b"), asyncio.get_running_loop()
    began = loop.time()
    assert await handing_over(tmp_path, worker, Managers(listen=False)).begin(60) == (2, 2)
    assert loop.time() - began < 10
    assert worker.node.notes.count("SIGTERM") == 2
    assert "SIGKILL" not in worker.node.notes
    assert worker.reports == {"a": "SHUTDOWN", "b": "SHUTDOWN"}


@virtual
async def test_a_handover_times_out_if_the_managers_do_not_move_the_tasks(tmp_path: Path) -> None:
    worker, loop = await running(tmp_path, "a"), asyncio.get_running_loop()
    began = loop.time()
    assert await handing_over(tmp_path, worker, Managers()).begin(20) == (1, 1)
    assert 20 <= loop.time() - began < 25


@virtual
async def test_an_announced_shutdown_survives_a_worker_restart_until_it_is_cancelled(tmp_path: Path) -> None:
    worker, managers = await running(tmp_path), Managers()
    assert await handing_over(tmp_path, worker, managers).begin() == (0, 0)
    again = handing_over(tmp_path, worker, managers)
    assert again.announced
    again.cancel()
    again.cancel()
    assert managers.on_message == [True, False]
