"""A response that its task cuts off ends with an error at the client, and a whole one does not.

For HAProxy 2.6, cut_off.lua does that with behaviour that HAProxy does not document.
"""

import os
import socket
import socketserver
import struct
from collections.abc import Iterator
from contextlib import suppress
from http.client import IncompleteRead
from itertools import product
from threading import Semaphore

import pytest

from flota.reverse_proxy import admin
from tests.cluster.reverse_proxy import http2
from tests.cluster.reverse_proxy.loopback import ReverseProxy, service, serving, state_of
from tests.cluster.waiting import wait_until

R, M = "traefik.http.routers.", "traefik.http.middlewares."
_HEAD = b"HTTP/1.1 200 -\r\nContent-Type: text/csv\r\n"
_CHUNKED = _HEAD + b"Transfer-Encoding: chunked\r\n\r\n"
ROW = b"x" * 999 + b"\n"
_CHUNK = b"3e8\r\n" + ROW + b"\r\n"
# The large responses exceed the client's window by about one of HAProxy's buffers, and by many.
CUT_OFF = {
    "after-headers": _CHUNKED,
    "after-chunk": _CHUNKED + _CHUNK,
    "in-chunk": _CHUNKED + _CHUNK[:500],
    "in-trailers": _CHUNKED + _CHUNK + b"0\r\nSum: 1",
    "invalid-chunk": _CHUNKED + _CHUNK + b"error\r\n",
    "large": _CHUNKED + 80 * _CHUNK,
    "larger": _CHUNKED + 200 * _CHUNK,
    "length": _HEAD + b"Content-Length: 2000\r\n\r\n" + ROW,
    "length-only": _HEAD + b"Content-Length: 2000\r\n\r\n",
}
# Each response, and the number of its rows.
WHOLE = {
    "empty": (_CHUNKED + b"0\r\n\r\n", 0),
    "chunks": (_CHUNKED + 200 * _CHUNK + b"0\r\n\r\n", 200),
    "trailers": (_CHUNKED + _CHUNK + b"0\r\nSum: 1\r\n\r\n", 1),
    "sized": (_HEAD + b"Content-Length: 1000\r\n\r\n" + ROW, 1),
    "until-closed": (_HEAD + b"\r\n" + 200 * ROW, 200),
}


class Export(socketserver.StreamRequestHandler):
    """Answers /RESPONSE/ENDING. A cut-off response ends once the test releases `may_end`, or the proxy closes."""

    may_end: Semaphore

    def handle(self) -> None:
        with suppress(OSError):
            _, name, ending = self.rfile.readline().split()[1].decode().split("/")
            while self.rfile.readline().strip():
                pass
            self.wfile.write(CUT_OFF.get(name) or WHOLE[name][0])
            if ending == "silence":
                self.rfile.read(1)
            elif ending == "reset":
                self.may_end.acquire(timeout=30)
                self.request.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                self.rfile.close()
                self.request.close()


@pytest.fixture
def exports(front: ReverseProxy) -> Iterator[None]:
    Export.may_end = Semaphore(0)
    labels = {f"{R}r.rule": "Host(`gzip.test`)", f"{R}r.middlewares": "small", f"{M}small.compress": "true"}
    with serving(Export) as port:
        plain = service("plain", "a.test,access-log", "brief.test,timeout=1s", port=port)
        front.serve(state_of([plain, service("gzip", labels=labels, port=port)]))
        yield


pytestmark = pytest.mark.usefixtures("exports")


def ends_normally(front: ReverseProxy, method: str, url: str) -> bool:
    with http2.connected(front) as client:
        client.begin(method, url, accept_encoding="gzip")
        status = client.status()
        if url.endswith("/reset"):
            Export.may_end.release()
        return status == 200 and client.body()[1]


def test_a_cut_off_response_resets_its_stream(front: ReverseProxy) -> None:
    urls = [f"{host}/{name}/close" for host in ("a.test", "gzip.test") for name in CUT_OFF]
    urls += [f"a.test/{name}/reset" for name in CUT_OFF] + ["brief.test/after-chunk/silence"]
    assert [one for one in product(("GET", "POST"), urls) if ends_normally(front, *one)] == []


@pytest.mark.parametrize("method", ["GET", "POST"])
@pytest.mark.parametrize("name", ["after-chunk", "larger"])
def test_the_response_of_a_lost_task_ends_with_an_error(front: ReverseProxy, method: str, name: str) -> None:
    with http2.connected(front) as client:
        client.begin(method, f"a.test/{name}/silence")
        assert client.status() == 200
        front.serve(state_of([service("plain", "a.test,access-log", port=1)], tasks=0))
        front.run(front.proxy.end_connections(frozenset({"plain.1"})))
        assert not client.body()[1]


def test_a_whole_response_ends_normally_even_after_a_cut_off_one(front: ReverseProxy) -> None:
    with http2.connected(front) as client:
        for method, (name, (_, rows)) in product(("GET", "POST"), WHOLE.items()):
            client.begin(method, "a.test/after-chunk/close")
            assert not client.body()[1]
            client.begin(method, f"a.test/{name}/close")
            assert (client.status(), client.body()) == (200, (rows * ROW, True)), (method, name)
        client.begin("HEAD", "a.test/after-headers/close")
        assert client.body() == (b"", True)
    assert all(ends_normally(front, "GET", f"gzip.test/{name}/close") for name in WHOLE)


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_a_cut_off_response_lacks_its_last_chunk_in_http_1(front: ReverseProxy, method: str) -> None:
    with front.connect(False) as connection, pytest.raises((IncompleteRead, ConnectionError)):
        front.ask("a.test/after-chunk/close", method, over=connection)


def test_the_log_has_the_status_of_a_cut_off_response(front: ReverseProxy) -> None:
    assert not ends_normally(front, "GET", "a.test/after-chunk/close")
    log = front.proxy.directory / "access"
    wait_until(lambda: log.exists() and "/after-chunk" in log.read_text(), "the log has the request")
    assert log.read_text().split()[5] == "200"


def test_only_a_version_with_the_filter_is_limited_to_one_thread(front: ReverseProxy) -> None:
    info = front.run(admin.ask(front.proxy.directory / "admin", "show info"))
    assert ("Nbthread: 1\n" in info) == ("Version: 2.6" in info or len(os.sched_getaffinity(0)) == 1)
