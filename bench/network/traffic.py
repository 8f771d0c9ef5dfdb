"""The TCP server and client of the network benchmarks.

    traffic.py serve PORT
    traffic.py measure ADDRESS PORT SECONDS

`measure` runs each kind of traffic for SECONDS, and prints its figures as JSON. The server and the client each keep to
one processor. Only the standard library is used, because emulated machines run this file too.
"""

import json
import os
import socket
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

# The first byte of a connection selects its kind.
_UPLOAD, _DOWNLOAD, _ECHO, _REQUEST = b"u", b"d", b"e", b"r"
_BLOCK = bytearray(1 << 20)


def serve(port: int) -> None:
    """Serve one connection at a time. The server closes first, so that the client never runs out of ports."""
    server = socket.create_server(("::", port), family=socket.AF_INET6, dualstack_ipv6=True)
    print("ready", flush=True)
    while True:
        with server.accept()[0] as client:
            try:
                _answer(client)
            except ConnectionError:
                continue


def _answer(client: socket.socket) -> None:
    kind = client.recv(1)
    client.sendall(kind)
    while kind == _ECHO and client.recv(1):
        client.sendall(kind)
    while kind == _UPLOAD and client.recv_into(_BLOCK):
        pass
    while kind == _DOWNLOAD:
        client.sendall(_BLOCK)


def measure(address: str, port: int, seconds: float) -> dict[str, float]:
    """Return one round's figures. The stream runs in both directions, one after the other."""
    connect = partial(_connect, address, port)

    def request() -> None:
        with connect(_REQUEST) as one:
            one.recv(1)

    with connect(_ECHO) as echo:
        round_trip, _ = _cost(lambda: (echo.send(_ECHO), echo.recv(1)), seconds)
    connection, connection_cpu = _cost(request, seconds)
    with connect(_UPLOAD) as stream:
        sent, sent_cpu = _cost(lambda: stream.sendall(_BLOCK), seconds, partial(_drain, stream))
    with connect(_DOWNLOAD) as stream:
        received, received_cpu = _cost(lambda: stream.recv_into(_BLOCK, 0, socket.MSG_WAITALL), seconds)
    return {
        "gbit_s": 2 * 8 * len(_BLOCK) / (sent + received) / 1e9,
        "round_trip_us": round_trip * 1e6,
        "connections_s": 1 / connection,
        "cpu_ns_byte": (sent_cpu + received_cpu) / (2 * len(_BLOCK)) * 1e9,
        "cpu_us_connection": connection_cpu * 1e6,
    }


def _connect(address: str, port: int, kind: bytes) -> socket.socket:
    one = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)
    one.connect((address, port))
    one.send(kind)
    if one.recv(1) != kind:
        raise ConnectionError(f"{address} did not answer")
    return one


def _drain(stream: socket.socket) -> None:
    """Wait until the server has read everything."""
    stream.shutdown(socket.SHUT_WR)
    stream.recv(1)


def _cost(
    operation: Callable[[], object], seconds: float, finish: Callable[[], None] = lambda: None
) -> tuple[float, float]:
    """Repeat an operation, and return its mean duration and CPU time.

    The CPU time is the whole machine's, because the kernel does part of its work on packets outside any process.
    """
    count, idle, begin = 0, _idle_seconds(), time.perf_counter()
    while time.perf_counter() - begin < seconds:
        operation()
        count += 1
    finish()
    passed = time.perf_counter() - begin
    busy = passed * (os.cpu_count() or 1) - (_idle_seconds() - idle)
    return passed / count, busy / count


def _idle_seconds() -> float:
    """The sum of `idle` and `iowait` over all processors (proc_stat(5))."""
    return sum(map(int, Path("/proc/stat").read_text().split()[4:6])) / os.sysconf("SC_CLK_TCK")


def main() -> None:
    processors = os.sched_getaffinity(0)
    match sys.argv[1:]:
        case ["serve", port]:
            os.sched_setaffinity(0, {max(processors)})
            serve(int(port))
        case ["measure", address, port, seconds]:
            os.sched_setaffinity(0, {min(processors)})
            print(json.dumps(measure(address, int(port), float(seconds))))
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
