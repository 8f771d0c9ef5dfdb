"""The storm's HTTP client. It saves the nodes' network state when a request fails."""

import http.client
import math
import socket
import subprocess
import threading
from contextlib import closing, suppress
from pathlib import Path

from flota.lab import LabError
from tests.storm.record import Request, now
from tests.storm.workloads import DOOR_PORT, WEB_HOST, WEB_PORT

_REQUEST_TIMEOUT = 5.0
# Captures are rate-limited, because they cost CPU time and consecutive failures usually share a cause.
_CAPTURE_INTERVAL, _MAX_CAPTURES = 20.0, 20
# Connection tracking comes first, because its entries expire.
_CAPTURE = """
spaces="/proc/self/ns/net $(find /run/flota -path '*/netns/*' -type f ! -name 'spare*' ! -name '{task}')"
each() {{ for space in $spaces; do echo "## $space: $*"; nsenter --net=$space "$@"; done; }}
each cat /proc/net/nf_conntrack
echo '## sockets'; ss -tanoi
echo '## proxy log'; find /run/flota {disk}/flota -maxdepth 3 -name access -type f -exec tail -n 200 {{}} +
each nft list ruleset
each sh -c 'ip -s neighbour; bridge fdb show; ip route; ip -s link; cat /proc/net/stat/nf_conntrack'
"""


def request(node, port):
    """Send one request. An error includes the failed step and the source port, for lookup in the conntrack tables."""
    began, step = now(), "connecting"
    with socket.socket() as client, closing(http.client.HTTPConnection(node.address, port)) as connection:
        client.settimeout(_REQUEST_TIMEOUT)
        client.bind(("", 0))
        source = client.getsockname()[1]
        try:
            client.connect((node.address, port))
            connection.sock, step = client, "waiting for the answer"
            connection.request("GET", "/", headers={"Host": WEB_HOST})
            answer = connection.getresponse()
            error = "" if answer.read() == b"storm\n" else f"a wrong answer with status {answer.status}"
        except (OSError, http.client.HTTPException) as failure:
            error = f"{str(failure) or type(failure).__name__} while {step}"
    return Request(node.name, began, now(), error and f"port {port}, from port {source}: {error}")


def serves(node):
    return not any(request(node, port).error for port in (WEB_PORT, DOOR_PORT))


class Captures:
    """Saves connection tracking, sockets, proxy log, firewall rules and neighbours of every node that is up.

    Only the entry node's connection tracking tells which other node a request went to, so all nodes are saved.
    """

    def __init__(self, lab, record):
        self._lab, self._record = lab, record
        self._lock, self._last, self._count = threading.Lock(), -math.inf, 0

    def take(self, failed, pool):
        with self._lock:
            if now() < self._last + _CAPTURE_INTERVAL or self._count >= _MAX_CAPTURES:
                return
            self._last, self._count = now(), self._count + 1
        folder = f"request-{self._record.clock(failed.began).replace(':', 'm')}"
        about = f"{self._record.time_of_day(failed.began)} to {failed.node}, {failed.error}\n"
        about += "".join(f"{run}\n" for run in self._record.alive())
        self._record.files[f"{folder}/request"] = f"{about}load {Path('/proc/loadavg').read_text()}"
        for node in self._lab.nodes.values():
            pool.submit(self._capture, node, f"{folder}/{node.name}")

    def _capture(self, node, name):
        with suppress(LabError, subprocess.TimeoutExpired):
            done = node.run(["sh", "-c", _CAPTURE.format(disk=node.disk, task="?" * 25)], None, 60)
            self._record.files[name] = done.stdout + done.stderr
