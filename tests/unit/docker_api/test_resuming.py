"""Docker's streams of logs and events continue through a change of leader."""

import asyncio
import copy
import json

import pytest
from aiohttp.test_utils import TestClient, TestServer

from flota.base.background import cancel
from flota.docker_api.backend import Backend
from flota.docker_api.endpoints import events, logs
from flota.docker_api.server import application
from flota.docker_api.streams import frame
from flota.rpc import resuming
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import Unavailable
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.containers_pb2 import ContainerEvent
from flota.v1.control_pb2 import CreateServiceRequest
from flota.v1.logs_pb2 import LogStream, SubscribeLogsMessage
from tests.unit.cli.daemon import Daemon

LOST = Unavailable("no leader")


class NoContainers:
    """The watch of a node without containers."""

    def WatchContainers(self, _):
        self._messages = asyncio.Queue()
        self._messages.put_nowait(ContainerEvent())
        return self

    async def __aiter__(self):
        while True:
            yield await self._messages.get()

    def cancel(self):
        pass


@pytest.fixture
def daemon(tmp_path):
    with Daemon(tmp_path) as daemon:
        daemon.begin()
        yield daemon


@pytest.fixture
async def docker(daemon):
    backend = Backend(daemon.host)
    backend.containers = NoContainers()
    async with TestClient(TestServer(application(backend, events.ROUTES + logs.ROUTES, lambda _: None))) as client:
        await backend.control.CreateService(service("web"))
        yield client
    await backend.close()


def service(name):
    return CreateServiceRequest(spec={"annotations": {"name": name}, "task": {"container": {"image": "nginx:1"}}})


def line(number):
    return SubscribeLogsMessage(messages=[{"data": b"%d\n" % number, "timestamp": {"seconds": number}}])


async def test_events_between_two_leaders_arrive_once(daemon, docker):
    async def create(name, *, between_leaders):
        if between_leaders:
            leading = asyncio.create_task(daemon.control.run())
            await asyncio.sleep(0)
            await cancel(leading)
        set_caller(Caller(Kind.CALLER_LOCAL))
        await daemon.control.CreateService(service(name), None)

    async with docker.get("/events") as response, asyncio.timeout(60):
        for name in ("gap1", "live1", "gap2", "gap3", "live2"):
            await asyncio.to_thread(daemon.run, create(name, between_leaders=name.startswith("gap")))
            assert json.loads(await response.content.readline())["Actor"]["Attributes"]["name"] == name


@pytest.mark.parametrize("tail", ["all", "5"])
async def test_a_complete_log_gets_no_other_text(daemon, docker, tail):
    daemon.logs.answers = [[line(1), LOST], [LOST], [SubscribeLogsMessage(warnings=["brief"]), line(2)]]
    response = await docker.get(f"/services/web/logs?stdout=1&tail={tail}")
    assert await response.read() == frame(1, b"1\n") + frame(1, b"2\n")
    assert daemon.logs.requests[-1].options.resume.positions[0].timestamp.seconds == 1


@pytest.mark.parametrize(
    ("query", "tty", "expected"),
    [
        ("stdout=1&stderr=1", False, frame(2, b"w1 is down\n") + frame(1, b"1\n")),
        ("stdout=1", False, frame(1, b"1\n")),
        ("stdout=1&stderr=1", True, b"1\n"),
    ],
)
async def test_a_missing_node_is_named_only_on_standard_error(daemon, docker, query, tty, expected):
    service = copy.deepcopy(daemon.cluster.service("web"))
    service.spec.task.container.tty = tty
    daemon.run(daemon.cluster.put(service))
    missing = SubscribeLogsMessage(missing_nodes=[{"data": b"w1 is down\n", "stream": LogStream.LOG_STREAM_STDERR}])
    daemon.logs.answers = [[missing, line(1)]]
    response = await docker.get(f"/services/web/logs?{query}")
    assert await response.read() == expected


async def test_a_followed_log_has_whole_lines(daemon, docker):
    daemon.logs.answers = [[line(1)]]
    response = await docker.get("/services/web/logs?stdout=1&follow=1")
    assert await response.content.readuntil(b"1\n") == frame(1, b"1\n")
    assert not daemon.logs.requests[-1].options.previews


# No leader takes over in time.
@pytest.mark.parametrize("query", ["follow=1", "tail=5"])
async def test_a_log_that_cannot_continue_ends_with_an_error(daemon, docker, monkeypatch, query):
    monkeypatch.setattr(resuming, "RECONNECT_SECONDS", 0)
    daemon.logs.answers = [[line(1), LOST]]
    response = await docker.get(f"/services/web/logs?stdout=1&{query}")
    assert await response.read() == frame(1, b"1\n") + frame(3, b"Error grabbing logs: no leader\n")
