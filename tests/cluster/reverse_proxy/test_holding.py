"""A real HAProxy on loopback holds requests during a planned change, and sends them to each task's own port."""

import select
from contextlib import ExitStack
from dataclasses import replace

import pytest

from flota.reverse_proxy import capacity
from flota.reverse_proxy.model import State
from tests.cluster.reverse_proxy.loopback import ReverseProxy, service, serving, state_of

REQUEST = b"POST / HTTP/1.1\r\nHost: web.tls.test\r\nContent-Length: 2\r\n\r\nhi"


def changed(state: State, **fields) -> State:
    return replace(state, targets=tuple(replace(target, **fields) for target in state.targets))


def assert_unanswered(connection) -> None:
    connection.settimeout(0.3)
    with pytest.raises(TimeoutError):
        connection.recv(1)
    connection.settimeout(30)


@pytest.mark.parametrize("route", ["web.tls.test", "web.tls.test,timeout=30s", "web.tls.test,protocol=tcp"])
def test_a_request_waits_for_the_next_task_even_in_a_replaced_process(front: ReverseProxy, program: int, route) -> None:
    web = service("web", route, port=program)
    before, after = state_of([web]), state_of([web, service("other", "other.test", port=program)])
    front.serve(before)
    pid = front.proxy.pid
    front.serve(changed(before, tasks={}, is_held=True))
    assert front.proxy.pid == pid
    with ExitStack() as stack:
        connections = []
        for state in (before, after):
            front.serve(changed(state, tasks={}, is_held=True))
            connections.append(stack.enter_context(front.connect(secure=True, name="web.tls.test")))
            connections[-1].sendall(REQUEST)
            assert_unanswered(connections[-1])
        assert front.proxy.pid != pid
        front.serve(after)
        assert [connection.recv(12) for connection in connections] == [b"HTTP/1.1 200"] * 2


def test_held_requests_are_limited_and_fail_when_the_change_does(
    front: ReverseProxy, program: int, monkeypatch
) -> None:
    monkeypatch.setattr(capacity, "max_connections", lambda: 20)
    empty = state_of([service("web", "web.test", port=program)], tasks=0)
    front.serve(changed(empty, is_held=True))
    with ExitStack() as stack:
        waiting = []
        while not select.select(waiting, [], [], 0.1)[0]:
            assert len(waiting) < 300, "no request is refused"
            waiting.append(stack.enter_context(front.connect(secure=False)))
            waiting[-1].sendall(b"GET / HTTP/1.1\r\nHost: web.test\r\nConnection: close\r\n\r\n")
        assert len(waiting) > 10
        assert_unanswered(waiting[0])
        front.serve(empty)
        assert waiting[0].recv(12) == b"HTTP/1.1 503"


def test_each_task_gets_requests_on_its_own_port(front: ReverseProxy, program: int) -> None:
    with serving() as old_port:
        state = state_of([service("web", "web.test", port=program)])
        front.serve(changed(state, tasks={"old": "127.0.0.1", "new": "127.0.0.1"}, other_ports={"old": old_port}))
        assert {front.ask("web.test").seen["port"] for _ in range(20)} == {old_port, program}
