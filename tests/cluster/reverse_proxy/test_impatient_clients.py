"""Clients that leave a real HAProxy on loopback before the answer: what the task, the alarm and a canary learn."""

import os
import queue
import signal
import socketserver
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from flota.reverse_proxy import admin, capacity, error_output
from flota.reverse_proxy.failing_routes import FailureRates, read_counters
from flota.reverse_proxy.model import State
from flota.reverse_proxy.traffic import Traffic, counters
from tests.cluster.reverse_proxy import http2
from tests.cluster.reverse_proxy.loopback import NEWEST_IN_SOAK, ReverseProxy, service, serving, state_of
from tests.cluster.waiting import wait_until

# The method, and how the client leaves. A POST whose client only disconnects is not cancelled (test_delivery.py).
WAYS = [("GET", "disconnect"), ("GET", "disconnect-h2"), ("GET", "reset"), ("POST", "reset"), ("PUT", "reset")]


class Stalling(socketserver.StreamRequestHandler):
    """Never answers /hang, and never ends its answer to /events. `seen` gets the start and the end of each wait."""

    seen: queue.Queue[str]

    def handle(self) -> None:
        with suppress(OSError):
            while line := self.rfile.readline():
                headers = list(iter(lambda: self.rfile.readline().strip(), b""))
                if b" / " not in line or b"x-forwarded-uri: /hang" in headers:
                    return self._stall(begins_answer=b"/events" in line)
                self.wfile.write(b"HTTP/1.1 200 -\r\nContent-Length: 0\r\n\r\n")
        return None

    def _stall(self, *, begins_answer: bool) -> None:
        if begins_answer:
            self.wfile.write(b"HTTP/1.1 200 -\r\nTransfer-Encoding: chunked\r\n\r\n")
        self.seen.put("waits")
        with suppress(OSError):
            self.rfile.read(1)
        self.seen.put("closed")


@pytest.fixture
def task() -> Iterator[int]:
    Stalling.seen = queue.Queue()
    with serving(Stalling) as port:
        yield port


def give_up(front: ReverseProxy, url: str, method: str, way: str) -> None:
    """Send a request, leave once the task has it, and wait until the task has learned of that."""
    host, _, path = url.partition("/")
    if way == "disconnect":
        with front.connect(False) as plain:
            plain.sendall(f"{method} /{path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode())
            assert Stalling.seen.get(timeout=30) == "waits"
            assert path != "events" or plain.recv(4096)
    else:
        with http2.connected(front) as client:
            client.begin(method, url)
            assert Stalling.seen.get(timeout=30) == "waits"
            assert path != "events" or client.status() == 200
            if way == "reset":
                client.cancel()
                assert Stalling.seen.get(timeout=30) == "closed"
                return
    assert Stalling.seen.get(timeout=30) == "closed"


def test_cancelled_requests_leave_their_slots_to_other_routes(front: ReverseProxy, task: int, monkeypatch) -> None:
    monkeypatch.setattr(capacity, "max_connections", lambda: 5)
    front.serve(state_of([service("hung", "a.test", port=task), service("other", "b.test", port=task)]))
    for method, way in 6 * WAYS:
        for path in ("hang", "events"):
            # The first request leaves an idle connection. A new one has a timer that would end a forgotten stream.
            assert front.ask("a.test").status == 200
            give_up(front, f"a.test/{path}", method, way)
    assert front.ask("b.test", "POST").status == 200


def test_a_hung_route_is_reported_but_not_one_that_also_answers(front: ReverseProxy, task: int) -> None:
    hung = {f"{method.lower()}-{way}.test": (method, way) for method, way in WAYS}
    front.serve(state := state_of([service("app", *hung, "search.test", "events.test", port=task)]))
    for target in 10 * state.targets:
        assert front.ask(target.route.host).status == 200
    rates = FailureRates()
    for now in range(0, 70, 10):
        found = rates.read(1, *front.run(read_counters(front.proxy.directory / "admin")), state.targets, now)
        for host, way in hung.items():
            for url in (*3 * [f"{host}/hang"], "search.test/hang", "events.test/events"):
                give_up(front, url, *way)
        assert front.ask("search.test").status == 200
    assert {target.place for target, _ in found} == hung.keys()


@pytest.mark.parametrize(("path", "polls", "errors"), [("hang", 0, {5}), ("hang", 35, {1, 2}), ("events", 0, {0})])
def test_leaving_before_the_answer_is_an_error_in_proportion_to_all_requests(
    front: ReverseProxy, task: int, path: str, polls: int, errors: set[int]
) -> None:
    front.serve(state := state_of([service("app", "a.test", port=task)]))
    traffic = Traffic(socket := front.proxy.directory / "admin", lambda: 1)
    traffic.take(replace(target, measured=True) for target in state.targets)
    traffic.count(1, "")

    def statistics() -> str:
        return front.run(admin.ask(socket, "show stat -1 4 -1"))

    backends = [state.targets[0].backend]
    with ExitStack() as stack:
        for _ in range(polls):
            stack.enter_context(front.connect(False)).sendall(b"GET /hang HTTP/1.1\r\nHost: a.test\r\n\r\n")
            assert Stalling.seen.get(timeout=30) == "waits"
        for way in WAYS:
            give_up(front, f"a.test/{path}", *way)
        wait_until(lambda: sum(one.in_progress for _, one in counters(statistics(), backends)) == polls, "all left")
        (counted,) = traffic.count(1, statistics())
    assert counted.baseline.errors in errors
    # Beside waiting requests, the estimate cannot correct a client that HAProxy counts twice.
    assert polls or counted.baseline.requests == len(WAYS)


def state_with_auth(task: int) -> State:
    routes = f"a.test,auth=http://login:{task}/hang", f"b.test,auth=http://login:{task}/"
    return state_of([service("app", *routes, port=task), service("login", "login.test", port=task)])


def cancel_during_auth(front: ReverseProxy, task: int, times: int) -> None:
    """Cancel requests while the auth service hangs. Each must end its request to that service."""
    front.serve(state_with_auth(task))
    with http2.connected(front) as client:
        for _ in range(times):
            client.begin("GET", "a.test/")
            assert Stalling.seen.get(timeout=30) == "waits"
            client.cancel()
            # The script's own timeout is 30 seconds.
            assert Stalling.seen.get(timeout=20) == "closed"
        client.begin("GET", "b.test/")
        assert client.status() == 200


@NEWEST_IN_SOAK
def test_requests_cancelled_during_auth_count_as_waiting(front: ReverseProxy, task: int) -> None:
    hung, slow, down = "hung.test", "slow.test", "down.test"
    routes = [f"{host},auth=http://login:{1 if host == down else task}/" for host in (hung, slow, down)]
    front.serve(state := state_of([service("app", *routes, port=task), service("login", "login.test", port=task)]))
    assert {front.ask(host).status for host in 10 * [hung, slow]} == {200}
    rates = FailureRates()
    for now in range(0, 70, 10):
        found = rates.read(1, *front.run(read_counters(front.proxy.directory / "admin")), state.targets, now)
        for host in 3 * [hung, slow]:
            give_up(front, f"{host}/hang", "GET", "reset")
        assert [front.ask(host).status for host in (slow, down, down, down)] == [200, 503, 503, 503]
    causes = {target.place: cause for target, cause in found}
    assert causes.keys() == {hung, down}
    assert ("given up" in causes[hung], "5xx" in causes[down]) == (True, True)


def test_a_request_that_the_proxy_answers_itself_ends_with_its_client(front: ReverseProxy, task: int) -> None:
    cancel_during_auth(front, task, 5)
    with http2.connected(front) as client:
        for _ in range(10):
            with client.in_one_packet():
                client.begin("GET", "unknown.test/")
                client.cancel()
        client.begin("GET", "unknown.test/")
        assert client.status() == 404
        socket = front.proxy.directory / "admin"
        wait_until(lambda: "fe=door" not in front.run(admin.ask(socket, "show sess")), "all streams have ended")


def test_cancelled_requests_neither_grow_the_output_nor_hide_a_crash(
    front: ReverseProxy, task: int, monkeypatch
) -> None:
    # The newest HAProxy begins with warnings.
    monkeypatch.setattr(error_output, "_SIZE", 4096)
    cancel_during_auth(front, task, 60)
    output = Path(f"/proc/{front.proxy.pid}/fd/2").read_bytes()
    assert b"Lua function 'auth'" in output
    assert len(output) == 4096
    with capture_logs() as logs:
        front.serve(state := state_with_auth(task))
        assert not logs
        # This signal makes HAProxy print the state of its servers.
        os.kill(front.proxy.pid, signal.SIGHUP)
        wait_until(lambda: b"SIGHUP" in Path(f"/proc/{front.proxy.pid}/fd/2").read_bytes(), "HAProxy can print again")
        os.kill(front.proxy.pid, signal.SIGKILL)
        wait_until(lambda: not front.proxy.alive, "HAProxy has ended")
        front.serve(state)
    assert [(one["status"], "SIGHUP" in one["output"]) for one in logs] == [(-signal.SIGKILL, True)]
