"""Finding the process that has bound a port."""

import os
import socket
from pathlib import Path

from flota.base.processes.port_holders import holder


def test_holder_names_the_process_that_bound_the_port() -> None:
    name = Path("/proc/self/comm").read_text().strip()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as datagrams,
    ):
        datagrams.bind(("127.0.0.1", 0))
        assert holder(server.getsockname()[1]) == f"{name}, process {os.getpid()}"
        assert holder(datagrams.getsockname()[1], "udp") == f"{name}, process {os.getpid()}"
        port = server.getsockname()[1]
    assert holder(port) == ""
