"""Access of users, managers and nodes is revoked, and the root CA rotated, while a service loses no request."""

import asyncio
import json
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from flota.lab import Lab
from flota.rpc.auth.identity import Identity
from flota.rpc.channels import node_channel
from flota.v1.control_pb2 import WatchRequest
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.dispatcher_pb2 import WorkerReport
from flota.v1.dispatcher_pb2_grpc import DispatcherStub
from tests.certificates import user_channel
from tests.cluster.mesh.web import MOUNTS, STRICT
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

MESH = Path(__file__).parents[1] / "mesh"
# Seconds between two requests.
PAUSE = "0.05"
# Seconds that a revocation may take on a busy test machine. A quiet machine needs one (docs/reference/security.md).
TIMEOUT = 30.0
STAYING = ("m1", "m2", "w1")


@contextmanager
def requests(lab: Lab) -> Iterator[dict[str, Any]]:
    """Send requests to `web` on the remaining nodes. The dictionary has the results after the block."""
    command = [
        sys.executable,
        str(MESH / "load.py"),
        PAUSE,
        "/",
        *(f"{lab.nodes[name].address}:8080" for name in STAYING),
    ]
    result: dict[str, Any] = {}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        yield result
        result |= json.loads(process.communicate()[0])


async def no_reports() -> AsyncIterator[WorkerReport]:
    """Simulate the report stream of an idle worker."""
    await asyncio.Event().wait()
    yield WorkerReport()


def watch(channel: grpc.aio.Channel) -> Any:
    return ControlStub(channel).Watch(WatchRequest(include_existing=True))


def reports(channel: grpc.aio.Channel) -> Any:
    return DispatcherStub(channel).Reports(no_reports())


async def refusals(
    channels: dict[str, grpc.aio.Channel], stream: Callable[[grpc.aio.Channel], Any], act: Callable[[], object]
) -> dict[str, float]:
    """Return, for each manager, the seconds after `act` until it closed an open stream. New streams must be refused."""
    begun = {name: stream(channel) for name, channel in channels.items()}
    for one in begun.values():
        await one.initial_metadata() if stream is watch else await one.wait_for_connection()
    ending = {name: asyncio.create_task(refused(one)) for name, one in begun.items()}
    await asyncio.to_thread(act)
    since = time.monotonic()
    taken = {}
    for name, channel in channels.items():
        async with asyncio.timeout(TIMEOUT):
            ended = await ending[name]
            await refused(stream(channel))
            taken[name] = max(0.0, ended - since)
    return taken


async def to_its_end(call: Any) -> None:
    while await call.read() is not grpc.aio.EOF:
        pass


async def refused(call: Any) -> float:
    """Wait until the call fails with PERMISSION_DENIED, and return the time."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await to_its_end(call)
    assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED, caught.value
    return time.monotonic()


@pytest.mark.timeout(600)
def test_revoked_users_and_nodes_are_refused_and_no_request_is_lost(
    make_lab: Callable[..., Lab], tmp_path: Path
) -> None:
    lab = make_lab(managers=3, workers=1)
    m1 = lab.nodes["m1"]
    places = ("--constraint", "node.hostname!=m3", "--replicas", "3", "-p", "8080:80", *MOUNTS)
    m1.flota("service", "create", "--name", "web", "--update-monitor", "1s", *places, *STRICT)
    m1.flota("user", "create", "ann", str(tmp_path / "ann"), "--role", "admin")
    kept = Identity(shutil.copytree(lab.nodes["m3"].run_directory / "flota/identity", tmp_path / "m3"))
    addresses = {name: f"{lab.nodes[name].address}:2377" for name in ("m1", "m2")}

    async def leave() -> dict[str, dict[str, float]]:
        async with AsyncExitStack() as stack:
            everywhere = addresses | {"m3": f"{lab.nodes['m3'].address}:2377"}
            ann = {
                name: await stack.enter_async_context(user_channel(tmp_path / "ann", address))
                for name, address in everywhere.items()
            }
            m3 = {
                name: await stack.enter_async_context(node_channel(kept, address))
                for name, address in addresses.items()
            }
            return {
                "user rm": await refusals(ann, watch, lambda: m1.flota("user", "rm", "ann")),
                "node demote": await refusals(m3, watch, lambda: m1.flota("node", "demote", "m3")),
                "node rm": await refusals(m3, reports, lambda: m1.flota("node", "rm", "--force", "m3")),
            }

    with LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.running("web").total() == 3, "three tasks", 90)
        before = {task.id for task in swarm.tasks("web")}
        with requests(lab) as result:
            taken = asyncio.run(leave())
            m1.flota("swarm", "ca", "--rotate", timeout=300)
        print(taken, result["answers"])
        assert result["errors"] == []
        assert sum(result["answers"].values()) > 50
        assert {task.id for task in swarm.tasks("web")} == before
        assert swarm.running("web").total() == 3
