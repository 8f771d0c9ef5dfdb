"""The idle time of TCP connections."""

import socket

import pytest

from flota.base.traffic import idle_times
from flota.base.traffic.idle_times import IdleTimes


@pytest.mark.parametrize(
    ("listens", "calls", "name"),
    [
        ("127.0.0.1", "127.0.0.1", "ipv4:127.0.0.1:{}"),
        ("::", "127.0.0.1", "ipv4:127.0.0.1:{}"),
        ("::1", "::1", "ipv6:%5B::1%5D:{}"),
    ],
)
def test_idle_time_is_read_from_the_kernel_and_reset_by_traffic(
    monkeypatch: pytest.MonkeyPatch, listens: str, calls: str, name: str
) -> None:
    monkeypatch.setattr(idle_times, "_PAUSE", 0)
    family = socket.AF_INET6 if ":" in listens else socket.AF_INET
    polling = IdleTimes()
    with socket.create_server((listens, 0), family=family, dualstack_ipv6=listens == "::") as server:
        with socket.create_connection((calls, server.getsockname()[1])) as worker:
            peer = name.format(worker.getsockname()[1])
            accepted, _ = server.accept()
            with accepted:
                while polling.seconds(peer) < 0.05:
                    pass
                worker.send(b"here")
                assert accepted.recv(4) == b"here"
                assert polling.seconds(peer) < 0.05
                # Polling does not disturb the socket.
                accepted.send(b"there")
                assert worker.recv(5) == b"there"
        assert polling.seconds(peer) == 0
    assert polling.seconds("unix:/run/socket") == 0
