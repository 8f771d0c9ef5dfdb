"""A worker is killed at each point of a task's lifecycle, and the next worker resumes the task.

The task's program never starts twice, its exit code is preserved, and nothing leaks.
"""

import asyncio
import os
from collections.abc import AsyncIterator

import grpc.aio
import pytest
import pytest_asyncio

from flota.specs.ids import new_id
from flota.v1.local_pb2 import RemoveVolumeRequest
from flota.v1.objects_pb2 import Network, Secret, Task
from flota.v1.types_pb2 import Driver, FileTarget, HealthConfig, IpamConfig, Mount, NetworkAttachment, TaskState
from tests.cluster.worker.leaks import left
from tests.cluster.worker.machine import Machine, OneWorkerCluster, eventually, seconds
from tests.examples import slow, soak
from tests.unit.manager.dispatcher.swarm import DispatcherSwarm

pytestmark = pytest.mark.asyncio(loop_scope="module")
RUNNING, SHUTDOWN = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_SHUTDOWN
_ENDED = 9
_RUNTIME = "flota.worker.runtime.runtime:Runtime"
_MAKER = "flota.worker.runtime.create:Maker"
_DIRECTORIES = "flota.worker.runtime.filesystem.directories:Directories"
_JOURNAL = "flota.worker.tasks.journal:Journal"
# The other points are marked `slow`.
_ALWAYS = [
    f"{_MAKER}._finish:after",
    "flota.worker.runtime.execution.oci:Program.start:after",
    f"{_RUNTIME}.signal:after",
]
_POINTS = [
    # Before there is a container.
    f"{_JOURNAL}.assigned:after",
    "flota.worker.images.store:ImageStore.hold:after:2",
    "flota.overlay.network:Network.attach:after",
    "flota.worker.runtime.filesystem.rootfs:assemble:after",
    "flota.worker.volumes.store:copy_up:before",
    "flota.worker.volumes.store:copy_up:after",
    f"{_MAKER}._write_bundle:after",
    f"{_MAKER}._place:after",
    "flota.worker.runtime.execution.monitor:launch:after",
    "flota.worker.runtime.execution.monitor:Record.write:after",
    # The journal records READY, STARTING, STARTING (health), RUNNING and SHUTDOWN.
    *(f"{_JOURNAL}.observed:{call}" for call in ("after:1", "after:2", "after:3", "after:4", "before:5", "after:5")),
    "flota.worker.logs.chain:arrange:after",
    # While the container starts and runs.
    "flota.worker.runtime.execution.oci:Program.start:before",
    *(f"flota.worker.runtime.execution.oci:Program._start_by_fifo:lines:{number}" for number in range(4, 9)),
    "flota.worker.runtime.execution.oci:Program.execute:after",
    # While the container stops and is removed.
    f"{_RUNTIME}.signal:before",
    "flota.overlay.network:Network.detach:after",
    f"{_RUNTIME}._leave_group:after",
    "flota.worker.logs.chain:finish:after",
    "flota.worker.volumes.store:Volumes.release:after",
    # The first three calls happen when the worker starts.
    *(f"flota.worker.runtime.filesystem.mounts:delete:after:{number}" for number in (4, 6)),
    f"{_DIRECTORIES}.delete:after",
    f"{_JOURNAL}.forget:before",
]
# Each of these points is next to one above, or repeats it for another directory. `make soak` runs them.
_NEIGHBOURS = [
    f"{_JOURNAL}.assigned:before",
    "flota.worker.images.store:ImageStore.provide:before",
    "flota.worker.standalone.bridges:Bridges.attach:before",
    "flota.worker.volumes.store:Volumes.use:before",
    f"{_MAKER}._write_bundle:before",
    "flota.worker.runtime.execution.monitor:launch:before",
    "flota.worker.logs.chain:_prepare:before",
    "flota.worker.runtime.execution.oci:Program.execute:before",
    "flota.worker.standalone.bridges:Bridges.detach:before",
    f"{_RUNTIME}.remove:before",
    "flota.worker.volumes.store:Volumes.release:before",
    f"{_DIRECTORIES}.delete:before",
    f"{_DIRECTORIES}.delete:after:2",
    f"{_JOURNAL}.forget:after",
    *(f"{_JOURNAL}.observed:before:{number}" for number in range(1, 5)),
    *(f"flota.worker.runtime.filesystem.mounts:delete:after:{number}" for number in (5, 7)),
]


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def scene(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[tuple[OneWorkerCluster, dict[str, object]]]:
    """One machine for all kill points, and a snapshot of its resources as the baseline."""
    directory = tmp_path_factory.mktemp("points")
    machine = Machine(directory)
    try:
        swarm = DispatcherSwarm(directory, period=0.5, host=machine.gateway)
        async with swarm.serving():
            await swarm.node("w1")
            made = OneWorkerCluster(swarm, machine)
            secret = Secret(id="s1")
            secret.spec.annotations.name, secret.spec.data = "password", b"hidden"
            ipam = IpamConfig(subnet="10.77.0.0/24", gateway="10.77.0.1")
            await swarm.create(Network(id="n1".ljust(25, "0"), vni=4096, ipam=[ipam]), secret)
            (directory / "door").mkdir()
            try:
                # One task keeps the network alive. A warm-up task creates the other resources that later tasks reuse.
                await made.boot()
                watchdog = made.task("keeper", "sleep", "100000")
                watchdog.networks.append(NetworkAttachment(network_id="n1".ljust(25, "0"), addresses=["10.77.0.9/24"]))
                await swarm.create(watchdog)
                await made.until(watchdog, RUNNING)
                warm_up = task_with_everything(made)
                await through(made, warm_up)
                # The kernel deletes the interfaces of a removed namespace asynchronously.
                await eventually(lambda: warm_up.id[:12] not in str(left(made)["interfaces"]))
                before = left(made)
                await machine.kill()
                yield made, before
            finally:
                await machine.end()
    finally:
        machine.close()


def task_with_everything(cluster: OneWorkerCluster) -> Task:
    line = f"echo start >> /door/$ID; trap 'exit {_ENDED}' TERM; while :; do sleep 0.02; done"
    id = new_id()
    check = HealthConfig(test=["CMD", "true"], interval=seconds(0.1), retries=3)
    task = cluster.task(id, line, env=[f"ID={id}"], healthcheck=check, stop_grace_period=seconds(30))
    container = task.spec.container
    container.mounts.add(source=str(cluster.machine.directory / "door"), target="/door")
    container.mounts.add(type=Mount.TYPE_TMPFS, target="/t")
    container.mounts.add(type=Mount.TYPE_VOLUME, source=f"v{id}", target="/etc")
    container.mounts.add(type=Mount.TYPE_VOLUME, target="/nameless")
    container.secrets.add(secret_id="s1", secret_name="password", file=FileTarget(name="password"))
    task.log_driver.CopyFrom(Driver(name="json-file", options={"max-size": "1k", "max-file": "2"}))
    task.networks.append(NetworkAttachment(network_id="n1".ljust(25, "0"), addresses=["10.77.0.5/24"]))
    return task


async def through(cluster: OneWorkerCluster, task: Task, dying: int = 0) -> None:
    """Run a task's whole lifecycle. When the worker with the PID `dying` dies, start a normal one."""
    machine = cluster.machine
    await cluster.swarm.create(task)
    await eventually(lambda: cluster.status(task).state >= RUNNING or not machine.runs)
    if not machine.runs:
        await cluster.boot()
        await cluster.until(task, RUNNING)
    door = machine.directory / "door" / task.id
    await eventually(door.exists)
    pid = cluster.status(task).container.pid
    assert pid in machine.processes()
    await cluster.want(task, SHUTDOWN)
    await eventually(lambda: cluster.status(task).state > RUNNING or not machine.runs)
    if not machine.runs:
        await cluster.boot()
    status = await cluster.until(task, SHUTDOWN)
    assert status.container.exit_code == _ENDED, status
    await eventually(lambda: not cluster.has_container(task) or not machine.runs)
    await cluster.swarm.remove(task.id)
    if machine.worker == dying:
        await eventually(lambda: not machine.runs)
    await eventually(lambda: is_gone(machine, task) or not machine.runs)
    if not machine.runs:
        await cluster.boot()
    await eventually(lambda: is_gone(machine, task) and not cluster.has_container(task))
    assert door.read_text() == "start\n", "its program was started more than once"
    volume = f"v{task.id}"
    await eventually(lambda: not os.listdir(machine.state / "volumes" / volume / "users"))
    # The image's content was copied into the volume once, and completely.
    data = machine.state / "volumes" / volume / "_data"
    assert sorted(os.listdir(data))[:1] == ["group"]
    await remove_volume(machine, volume)


async def remove_volume(machine: Machine, name: str) -> None:
    """Retry while the volume counts as used: a restarted worker remembers the removed task until it has a session."""
    async with asyncio.timeout(60), machine.agent() as agent:
        while True:
            try:
                await agent.RemoveVolume(RemoveVolumeRequest(name=name))
                return
            except grpc.aio.AioRpcError as error:
                if "is used by service" not in error.details():
                    raise
            await asyncio.sleep(0.1)


def is_gone(machine: Machine, task: Task) -> bool:
    return not (machine.state / "tasks" / task.id).exists()


@pytest.mark.parametrize("point", [*_ALWAYS, *slow(_POINTS), *soak(_NEIGHBOURS)])
async def test_a_task_survives_a_worker_kill_at_any_point(
    scene: tuple[OneWorkerCluster, dict[str, object]], point: str
) -> None:
    cluster, before = scene
    machine = cluster.machine
    await cluster.boot(die_at=point)
    try:
        await through(cluster, task_with_everything(cluster), machine.worker)
        try:
            await eventually(lambda: left(cluster) == before)
        except TimeoutError:
            assert left(cluster) == before
    finally:
        await machine.end()
