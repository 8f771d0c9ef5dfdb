"""What a node reports while it cannot end a task, and when it stops waiting for one."""

import asyncio

import pytest

from flota.base.conditions import PERSISTENCE, Conditions
from flota.worker.runtime.container import ContainerError
from flota.worker.tasks.teardown import CLEAN_UP_TIMEOUT, STUCK, Teardown
from tests.unit.worker.node import Node, virtual
from tests.unit.worker.tasks.support import ID, VOLUME, task_with


@pytest.fixture
def causes(monkeypatch):
    conditions = Conditions(lambda: asyncio.get_running_loop().time())
    monkeypatch.setattr("flota.worker.tasks.teardown.conditions", conditions)
    return lambda: [condition.cause for condition in conditions.listed()]


@virtual
async def test_a_failing_step_is_a_condition_only_until_it_succeeds(causes):
    teardown = Teardown(ID, Node(failures={"detach": [ContainerError("busy")] * 20}).parts(), has_resources=True)
    leaving = asyncio.create_task(teardown.leave_networks())
    await asyncio.sleep(PERSISTENCE)
    assert causes() == ["it cannot be removed: busy"]
    await leaving
    await asyncio.sleep(2 * CLEAN_UP_TIMEOUT)
    assert (causes(), teardown.hangs.is_set()) == ([], False)


@pytest.mark.parametrize(
    ("fields", "ending"), [({"service_id": ""}, STUCK), ({"container": {"mounts": [VOLUME]}}, "may write to data")]
)
@virtual
async def test_a_standalone_container_or_a_writer_that_survives_sigkill_is_awaited(causes, fields, ending):
    node = Node(obeys={}, delays={"kill": 100})
    node.take(ID)
    teardown = Teardown(ID, node.parts(), has_resources=True)
    stopping = asyncio.create_task(teardown.stop(task_with(**fields), None))
    await asyncio.sleep(50)
    assert (causes()[0].endswith(ending), teardown.hangs.is_set()) == (True, True)
    assert ((await stopping).code, causes(), teardown.hangs.is_set()) == (137, [], False)
