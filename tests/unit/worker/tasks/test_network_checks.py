"""HTTP and TCP health checks against real servers on loopback."""

import asyncio
import errno
import threading
import time
from contextlib import contextmanager, suppress
from socket import SHUT_WR, create_server, socketpair
from unittest.mock import AsyncMock, Mock

import pytest

from flota.overlay.kernel import dialing
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import HealthConfig
from flota.worker.tasks.readiness.health import Check, Health, merged
from flota.worker.tasks.readiness.network_checks import address_of, check_over_network
from tests.unit.worker.node import Life, virtual
from tests.unit.worker.tasks.support import node_with, task_with

TASK = Task(networks=[{"addresses": ["fd00::2/64", "127.0.0.2/8"]}], health_host="shop.example.com")
OK = b"HTTP/1.1 200 OK\r\n\r\n"


class Loopback:
    listen_address = "192.0.2.1"
    shortages = 0

    async def connect(self, task, address, port):
        if self.shortages:
            self.shortages -= 1
            raise OSError(errno.EMFILE, "Too many open files")
        return await dialing.connect(None, 0, address, port)


@contextmanager
def serving(answer: bytes, then: bytes = b"", address: str = "127.0.0.2"):
    """Serve one request with `answer`, then repeat `then` until the client disconnects. Yield the port and the
    requests.
    """
    requests = []

    def serve():
        with suppress(OSError), listener.accept()[0] as connection:
            requests.append(connection.recv(4096))
            connection.sendall(answer)
            while then:
                connection.sendall(then)
            connection.recv(1)

    with create_server((address, 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield listener.getsockname()[1], requests


async def checked(port: int, path: str = "/up", limit: float = 30):
    return await check_over_network(Check((), timeout=limit, port=port, path=path), TASK, Loopback())


@pytest.mark.parametrize(
    ("answer", "then", "code"),
    [
        (OK, b"", 0),
        (OK, b"endless body" * 1000, 0),
        (b"HTTP/1.1 302 Found\r\nLocation: /elsewhere\r\n\r\n", b"", 0),
        (b"HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n" + OK, b"", 0),
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", b"", 1),
        (b"", b"no HTTP" * 1000, 1),
    ],
    ids=["ok", "endless", "redirect", "hints", "error", "garbage"],
)
async def test_only_the_http_status_decides_the_result(answer, then, code):
    with serving(answer, then) as (port, requests):
        assert (await checked(port)).code == code
    assert requests[0].startswith(b"GET /up HTTP/1.1\r\nHost: shop.example.com\r\n")


async def test_a_server_that_hangs_fails_http_and_passes_tcp():
    with serving(b"") as (port, _):
        assert (await checked(port, "")).code == 0
        with pytest.raises(TimeoutError):
            await checked(port, limit=0.05)


async def test_a_program_that_listens_only_on_localhost_fails():
    with serving(OK, address="127.0.0.1") as (port, _):
        assert (await checked(port, "")).output == f"connection to 127.0.0.2:{port}: Connection refused"


async def test_a_worker_that_stalls_does_not_fail_the_task():
    with serving(OK) as (port, _):
        asyncio.get_running_loop().call_soon(time.sleep, 1.1)
        assert (await checked(port, limit=1)).code == 0


async def test_a_worker_out_of_file_descriptors_does_not_fail_the_task():
    networks = Loopback()
    networks.shortages = 3
    with serving(OK) as (port, _):
        check = Check((), interval=0.001, retries=1, port=port)
        await Health(check, lambda check: check_over_network(check, TASK, networks)).until_healthy()


def test_an_http_check_overrides_the_images_and_uses_the_nodes_address_on_the_host_network():
    assert Check.of(merged(HealthConfig(http="80"), HealthConfig(test=["CMD", "x"]))) == Check((), port=80, path="/")
    assert address_of(Task(networks=[{"network_id": "host"}]), Loopback()) == "192.0.2.1"


@pytest.mark.parametrize(("addresses", "checked"), [([], "127.0.0.1"), (["fd00::2/64"], "fd00::2")])
def test_a_task_outside_the_host_network_is_never_checked_at_the_nodes_address(addresses, checked):
    assert address_of(Task(networks=[{"addresses": addresses}]), Loopback()) == checked


@pytest.mark.parametrize(
    ("answer", "then", "result"),
    [(OK, b"", "status 200"), (b"HTTP/1.1 100 Continue\r\n", b"x" * 9000, "no HTTP response")],
)
async def test_the_result_names_the_url_and_the_final_status(answer, then, result):
    with serving(answer, then) as (port, _):
        assert (await checked(port)).output == f"GET http://127.0.0.2:{port}/up: {result}"


@pytest.mark.parametrize(
    ("network", "address"), [({"addresses": ["fd00::2/64"]}, "[fd00::2]"), ({"network_id": "host"}, "127.0.0.1")]
)
@virtual
async def test_a_task_fails_with_the_error_of_its_tcp_check(network, address):
    dialer = Mock(listen_address="", connect=AsyncMock(side_effect=OSError("no route")))
    life = Life(
        node_with(dialer=dialer),
        task_with({"healthcheck": {"tcp": 80, "interval": {"seconds": 1}}}, networks=[network]),
    )
    assert (await life.until("FAILED"))[2].endswith(f"connection to {address}:80: no route")


@virtual
async def test_a_short_timeout_is_kept_and_ends_the_connection_attempt():
    with pytest.raises(TimeoutError):
        await check_over_network(Check((), timeout=0.1, port=80), TASK, Mock(connect=lambda *_: asyncio.sleep(9)))
    assert (asyncio.get_running_loop().time(), asyncio.all_tasks()) == (pytest.approx(0.1), {asyncio.current_task()})


async def test_a_check_reads_the_rest_of_the_response_so_that_the_server_sees_no_reset(monkeypatch):
    monkeypatch.setattr("flota.base.http_requests._MAX_BYTES", len(OK))
    client, server = socketpair()
    with client, server:
        client.setblocking(False)
        server.sendall(OK + b"body")
        server.shutdown(SHUT_WR)
        await check_over_network(Check((), port=80, path="/up"), TASK, Mock(connect=AsyncMock(return_value=client)))
        assert server.recv(4096).startswith(b"GET /up")
        assert server.recv(1) == b""
