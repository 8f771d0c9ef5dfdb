"""Getting and listing tasks by id, name, service, node and desired state."""

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

from flota.manager.access.redaction import shown_to_caller
from flota.manager.store import Transaction
from flota.rpc.channels import local_channel
from flota.rpc.errors import NotFound
from flota.rpc.servers import local_server
from flota.v1.control_pb2 import GetTaskRequest, ListFilters, ListTasksRequest
from flota.v1.control_pb2_grpc import ControlStub, add_ControlServicer_to_server
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.control.specs import create_service, refused, replicas

RUNNING, SHUTDOWN = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_SHUTDOWN


async def test_lists_are_filtered(cluster: ControlPlane) -> None:
    await cluster.add_node("w1")
    web = await create_service(cluster, "web", replicas(2))
    await create_service(cluster, "db", lambda spec: spec.annotations.labels.update({"tier": "back"}))
    one = await cluster.add_task("web", 1, "m1")
    old = await cluster.add_task("web", 2, "w1", TaskState.TASK_STATE_FAILED, SHUTDOWN)
    two = await cluster.add_task("web", 2, "w1")
    db = await cluster.add_task("db", 1, "w1")
    m1, w1 = cluster.node("m1").id, cluster.node("w1").id

    async def ids(**filters: object) -> set[str]:
        request = ListTasksRequest(filters=ListFilters(**filters))  # type: ignore[arg-type]
        return {task.id for task in (await cluster.control.ListTasks(request, None)).tasks}

    assert await ids() == {one.id, old.id, two.id, db.id}
    assert await ids(service_ids=[web.id, web.id, "nope"]) == {one.id, old.id, two.id}
    assert await ids(node_ids=[w1]) == {old.id, two.id, db.id}
    assert await ids(service_ids=[web.id], node_ids=[m1]) == {one.id}
    assert await ids(desired_states=[SHUTDOWN]) == {old.id}
    assert await ids(service_ids=[web.id], desired_states=[RUNNING], node_ids=[w1]) == {two.id}
    assert await ids(labels={"tier": "back"}) == {db.id}
    assert await ids(names=["web.2"]) == {old.id, two.id}
    assert await ids(names=["db"]) == {db.id}
    assert await ids(id_prefixes=[two.id[:9]]) == {two.id}


async def test_a_task_is_found_by_id_id_prefix_or_full_name(cluster: ControlPlane) -> None:
    await create_service(cluster, "web")
    task = await cluster.add_task("web", 1, "m1")
    for reference in (task.id, task.id[:10], f"web.1.{task.id}", "web.1"):
        assert (await cluster.control.GetTask(GetTaskRequest(task_id=reference), None)).task.id == task.id
    with refused(NotFound, "task web.2 not found"):
        await cluster.control.GetTask(GetTaskRequest(task_id="web.2"), None)


async def test_registry_credentials_are_not_shown(cluster: ControlPlane) -> None:
    await create_service(cluster, "web", lambda spec: setattr(spec.task.container, "registry_auth", "secret"))
    task = await cluster.add_task("web", 1, "m1")
    stored = cluster.store.tasks.get(task.id)
    assert stored is not None
    assert stored.spec.container.registry_auth == "secret"
    (listed,) = (await cluster.control.ListTasks(ListTasksRequest(), None)).tasks
    assert listed.spec.container.registry_auth == ""


async def test_a_long_list_is_complete_and_does_not_block_the_event_loop(cluster: ControlPlane, tmp_path: Path) -> None:
    spec = {"container": {"registry_auth": "secret"}}
    tasks = [Task(id=f"t{number:04}", slot=number, desired_state=RUNNING, spec=spec) for number in range(5000)]
    await cluster.store.batch([partial(Transaction.create, obj=task) for task in tasks])
    rounds, seen = 0, set()

    async def somebody_else() -> None:
        nonlocal rounds
        while True:
            rounds += 1
            await asyncio.sleep(0)

    async def redact(part: Any) -> Any:
        seen.add(rounds)
        return await shown_to_caller(part)

    server = local_server(tmp_path / "socket", redact=redact)
    add_ControlServicer_to_server(cluster.control, server)
    await server.start()
    async with local_channel(f"unix://{tmp_path}/socket") as channel:
        others = asyncio.create_task(somebody_else())
        request = ListTasksRequest(filters=ListFilters(desired_states=[RUNNING]))
        listed = await ControlStub(channel).ListTasks(request, timeout=60)
        others.cancel()
    await server.stop(0)
    assert {task.id: task.slot for task in listed.tasks} == {task.id: task.slot for task in tasks}
    assert len(seen) >= 10
    assert not any(task.spec.container.registry_auth for task in listed.tasks)
