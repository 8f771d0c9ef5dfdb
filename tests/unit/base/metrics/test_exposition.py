"""The /metrics server: formats, limits, and a single thread for all clients."""

import asyncio
import gzip
import select
import socket
import threading
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from typing import Self

import pytest
from prometheus_client import CollectorRegistry, Counter, Gauge

from flota.base.metrics.exposition import MAX_CLIENTS, Exposition, WrittenFamily, listen


class Written:
    def __init__(self, lines: int = 0) -> None:
        self._lines = [f'of_text_total{{a="{number:06}"}} {number}\n' for number in range(lines)]

    def collect(self) -> list[WrittenFamily]:
        return [WrittenFamily("of_text_total", "Lines.", "counter", self._lines or ['of_text_total{a="b"} 3\n'])]


@pytest.fixture
def address() -> Iterator[tuple[str, int]]:
    registry = CollectorRegistry()
    Gauge("one", "One.", registry=registry).set(1)
    Counter("two", "Two.", registry=registry).inc(2)
    registry.register(Written())
    listener = listen("127.0.0.1", 0)
    name = listener.getsockname()
    page = Exposition(listener, registry)
    yield name
    page.close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(name, timeout=1)


def get(address: tuple[str, int], query: str = "", **headers: str) -> tuple[bytes, dict[str, str]]:
    request = urllib.request.Request(f"http://127.0.0.1:{address[1]}/metrics{query}", headers=headers)
    with urllib.request.urlopen(request, timeout=30) as answer:
        return answer.read(), dict(answer.headers)


def test_metrics_are_served_as_plain_text_and_gzip(address: tuple[str, int]) -> None:
    body, headers = get(address)
    assert {"one 1.0", "two_total 2.0", 'of_text_total{a="b"} 3', "# TYPE of_text_total counter"} <= set(
        body.decode().splitlines()
    )
    assert headers["Content-Type"].startswith("text/plain; version=0.0.4")
    packed, headers = get(address, **{"Accept-Encoding": "gzip"})
    assert headers["Content-Encoding"] == "gzip"
    assert b"one 1.0\n" in gzip.decompress(packed)


def test_openmetrics_format_and_name_filter(address: tuple[str, int]) -> None:
    body, headers = get(address, Accept="application/openmetrics-text;version=1.0.0,text/plain;q=0.5")
    assert headers["Content-Type"].startswith("application/openmetrics-text")
    assert "# TYPE of_text counter" in body.decode()
    assert body.count(b"# EOF") == 1
    assert body.endswith(b"# EOF\n")
    body, _ = get(address, "?name[]=one&name[]=of_text_total")
    assert [line for line in body.decode().splitlines() if line[0] != "#"] == ["one 1.0", 'of_text_total{a="b"} 3']


def test_idle_clients_use_no_threads_and_do_not_block_other_clients(address: tuple[str, int]) -> None:
    before = set(threading.enumerate())
    held = [socket.create_connection(address) for _ in range(MAX_CLIENTS + 20)]
    for _ in range(3):
        assert b"one 1.0" in get(address)[0]
    assert set(threading.enumerate()) <= before
    for one in held:
        one.close()


class Watched:
    """A metrics server with a manual clock. Its response is larger than the kernel's socket buffers."""

    def __init__(self) -> None:
        registry = CollectorRegistry()
        registry.register(Written(200_000))
        listener = listen("127.0.0.1", 0)
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 16)
        self._address = listener.getsockname()
        self._now = 1000.0
        self._page = Exposition(listener, registry)
        self._page._loop.time = lambda: self._now  # type: ignore[method-assign]

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._page.close()

    def meet(self) -> socket.socket:
        """Connect a new client and let the server accept it."""
        client = socket.socket()
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 12)
        client.settimeout(30)
        client.connect(self._address)
        self.later(0)
        return client

    def later(self, seconds: float) -> None:
        """Advance the clock and run the callbacks that are due."""

        async def turns() -> None:
            for _ in range(20):
                await asyncio.sleep(0)

        self._now += seconds
        asyncio.run_coroutine_threadsafe(turns(), self._page._loop).result(30)


ASKED = b"GET /metrics HTTP/1.1\r\n\r\n"


def rest(client: socket.socket) -> bytes:
    """Read until the connection closes."""
    parts = []
    with client, suppress(ConnectionError):
        while part := client.recv(1 << 16):
            parts.append(part)
    return b"".join(parts)


def test_a_request_times_out_after_5_seconds() -> None:
    with Watched() as page:
        for seconds, answered in ((4.99, True), (5.01, False)):
            client = page.meet()
            client.sendall(ASKED[:5])
            page.later(seconds)
            with suppress(ConnectionError):
                client.sendall(ASKED[5:])
            assert rest(client).startswith(b"HTTP/1.1 200 OK") is answered


def test_a_response_times_out_after_20_seconds() -> None:
    with Watched() as page:
        for seconds, whole in ((19.99, True), (20.01, False)):
            client = page.meet()
            client.sendall(ASKED)
            assert client.recv(1) == b"H"
            page.later(seconds)
            assert rest(client).endswith(b"199999\n") is whole


def test_the_33rd_client_evicts_the_oldest() -> None:
    with Watched() as page:
        clients = [page.meet() for _ in range(32)]
        assert not any(map(ready, clients))
        clients.append(page.meet())
        # The client that has been idle longest is disconnected.
        assert [ready(client) for client in clients] == [True] + [False] * 32
        for client in clients:
            client.close()


def ready(client: socket.socket) -> bool:
    """Whether the socket has data or EOF to read."""
    return bool(select.select([client], [], [], 0)[0])


@pytest.mark.parametrize(("size", "answered"), [(16 << 10, True), ((16 << 10) + 1, False), (6_000_000, False)])
def test_a_request_is_limited_to_16_kib(address: tuple[str, int], size: int, answered: bool) -> None:
    # The final two CRLFs do not count towards the limit.
    request = ASKED[:-4] + b"\r\nX: "
    with socket.create_connection(address, timeout=30) as client:
        with suppress(ConnectionError):
            client.sendall(request.ljust(size, b"y") + b"\r\n\r\n")
        assert rest(client).startswith(b"HTTP/1.1 200 OK") is answered


def test_other_methods_are_refused(address: tuple[str, int]) -> None:
    with pytest.raises(urllib.error.HTTPError, match="405"):
        urllib.request.urlopen(urllib.request.Request(f"http://127.0.0.1:{address[1]}/", data=b"x"), timeout=30)
