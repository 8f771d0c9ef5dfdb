"""Checks that HAProxy answers requests. Reports a node condition if HAProxy hangs or is at its connection limit.

HAProxy answers the request itself (frontends.py), so no route counts it and no service wakes. The request starts in
HAProxy's namespace, where no published port can divert it. overlay/probing/ probes the paths to and from that
namespace.
"""

import asyncio
import csv
import re
import socket
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from flota.base import conditions, http_requests
from flota.base.conditions import Code
from flota.reverse_proxy.admin import HAProxyError, ask
from flota.reverse_proxy.frontends import PROBE_HOST, PROBE_SOURCE
from flota.reverse_proxy.wake_probe import MakeSocket

# The interval between requests, and their timeout, in seconds.
INTERVAL, _TIMEOUT = 10.0, 5.0
_FULL = 0.95


async def check_proxy(inside: MakeSocket, admin: Path, process_id: Callable[[], int]) -> None:
    """Run until cancelled. `process_id` returns the id of the HAProxy that should answer, or 0 if none should."""
    try:
        while True:
            await asyncio.sleep(INTERVAL)
            pid = process_id()
            failure, full = await asyncio.gather(_failure(inside), shortage(admin)) if pid else ("", "")
            if full:
                # The process is at its connection limit, not hung. Killing it would disconnect all clients.
                failure = ""
                conditions.report(Code.COMPONENT_FAILING, "accepting visitors", full, after=INTERVAL, ttl=3 * INTERVAL)
            conditions.retain(Code.PROXY_DOWN, [str(pid)] if failure else [])
            if failure:
                # The condition is listed only after a second failure.
                conditions.report(Code.PROXY_DOWN, str(pid), failure, after=INTERVAL, ttl=3 * INTERVAL)
    finally:
        conditions.retain(Code.PROXY_DOWN)


async def shortage(admin: Path) -> str:
    """Describe a process or a frontend that is at or very near its connection limit; empty otherwise."""
    with suppress(HAProxyError):
        frontends = csv.DictReader((await ask(admin, "show stat -1 1 -1")).splitlines())
        counts = [(int(row["scur"]), int(row["slim"])) for row in frontends]
        info = dict(re.findall(r"^(CurrConns|Maxconn): (\d+)$", await ask(admin, "show info"), re.MULTILINE))
        counts.append((int(info.get("CurrConns", 0)), int(info.get("Maxconn", 0))))
        for used, limit in counts:
            if 0 < limit * _FULL <= used:
                return f"the reverse proxy uses {used} of its {limit} connections: add memory or nodes"
    return ""


async def _failure(inside: MakeSocket) -> str:
    """Why the request failed; empty if it was answered."""
    loop = asyncio.get_running_loop()
    try:
        with await inside(lambda: socket.socket(socket.AF_INET)) as connection:
            connection.setblocking(False)
            async with asyncio.timeout(_TIMEOUT):
                await loop.sock_connect(connection, (PROBE_SOURCE, 80))
                response = await http_requests.get(connection, "/", PROBE_HOST)
    except TimeoutError:
        return f"no answer within {_TIMEOUT:g} s"
    except OSError as error:
        return str(error)
    return "" if response.status else "the connection was closed without an answer"
