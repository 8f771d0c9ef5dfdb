"""The Docker API server's process. It serves on inherited sockets until its standard input closes or it is idle."""

import asyncio
import socket
import ssl
import sys
from collections.abc import Coroutine, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

import grpc.aio
import structlog
from aiohttp import web

from flota.base.background import cancel, lasting
from flota.base.processes import child
from flota.base.processes.unused_memory import give_back_memory
from flota.docker_api.backend import Backend
from flota.docker_api.certificates import SwarmCertificates, tls_context
from flota.docker_api.endpoints.routes import ROUTES
from flota.docker_api.head_limit import MAX_HEAD_BYTES, with_head_limit
from flota.docker_api.remote_users import ManagerHere, Visitors
from flota.docker_api.server import application
from flota.docker_api.tls_connections import TlsConnections
from flota.docker_api.workloads import Workloads
from flota.rpc.errors import FlotaError

_log = structlog.get_logger("gateway")
# Seconds for open requests to finish at shutdown.
_GRACE = 1.0
_LINE = 1 << 16


class Activity:
    """Counts open requests; `idle` is set after `limit` seconds without any."""

    def __init__(self, limit: float) -> None:
        self.idle = asyncio.Event()
        self.limit = limit
        self._open = 0
        self._timer = asyncio.get_running_loop().call_later(limit, self.idle.set)

    def count(self, change: int) -> None:
        """A request has begun (+1) or ended (-1)."""
        self._open += change
        self._timer.cancel()
        if not self._open:
            self._timer = asyncio.get_running_loop().call_later(self.limit, self.idle.set)


class RemoteAccess(NamedTuple):
    """Settings for serving clients on other machines."""

    # The directory of the PEM files. If None, the swarm's CA issues the certificates.
    tls: Path | None = None
    # The directory of the node's identity, which exists while the machine is in a swarm.
    identity: Path = Path("/run/flota/identity")
    # The machine's names, for the server certificate.
    names: Sequence[str] = ()


async def serve(
    plain: socket.socket | None, secure: socket.socket | None, others: RemoteAccess, daemon: str, idle: float
) -> int:
    """Serve on a unix socket, and on a TLS socket for other machines. Returns the exit status."""
    activity = Activity(idle)
    child.watch(activity.idle)
    try:
        async with AsyncExitStack() as stack:
            backend = Backend(daemon)
            stack.push_async_callback(backend.close)
            if plain is not None:
                workloads = Workloads(backend, others.identity)
                runner = await _runner(stack, application(backend, ROUTES, activity.count, workloads.of), idle)
                await web.SockSite(runner, plain).start()
            if secure is not None:
                await _serve_others(stack, secure, others, backend, activity)
            child.ready()
            giving_back = asyncio.create_task(lasting(give_back_memory, "unused memory"))
            stack.callback(giving_back.cancel)
            await _until_end(activity)
    except (OSError, ssl.SSLError) as error:
        return child.failed(str(error))
    return 0


async def _runner(stack: AsyncExitStack, app: web.Application, idle: float) -> web.AppRunner:
    runner = web.AppRunner(
        app,
        access_log=None,
        handle_signals=False,
        handler_cancellation=True,
        shutdown_timeout=_GRACE,
        keepalive_timeout=idle,
        max_line_size=MAX_HEAD_BYTES,
        max_field_size=MAX_HEAD_BYTES,
    )
    await runner.setup()

    async def end() -> None:
        for site in [*runner.sites]:
            await site.stop()
        # Give requests that were just accepted time to be answered.
        await asyncio.sleep(_GRACE / 10)
        await runner.cleanup()

    stack.push_async_callback(end)
    return runner


async def _serve_others(
    stack: AsyncExitStack, secure: socket.socket, others: RemoteAccess, backend: Backend, activity: Activity
) -> None:
    manager = ManagerHere(backend.host, others.identity)
    stack.push_async_callback(manager.close)
    if others.tls is None:
        certificates = SwarmCertificates()
        # Get a certificate before accepting connections: the client that triggered this process is already waiting.
        with suppress(FlotaError, grpc.aio.AioRpcError):
            await certificates.renew(manager, others.names)
        _begin(stack, certificates.run(manager, others.names))
        context = certificates.current
    else:
        fixed = tls_context(others.tls)

        def context() -> ssl.SSLContext | None:
            return fixed

    def serve_one() -> asyncio.Protocol:
        assert runner.server is not None
        # Unlike the clients of the node's socket, these may be viewers, or users who have been removed.
        return with_head_limit(runner.server())

    far = TlsConnections(context, serve_one)
    stack.push_async_callback(far.close)
    visitors = Visitors(backend, manager, lambda request: far.shown_to(request.protocol), others.tls is None)
    runner = await _runner(stack, application(backend, ROUTES, activity.count, visitors.of), activity.limit)
    _begin(stack, far.run(secure))


def _begin(stack: AsyncExitStack, work: Coroutine[Any, Any, None]) -> None:
    """Run `work` in the background until the stack closes."""
    task = asyncio.create_task(work)

    async def end() -> None:
        task.cancel()
        await asyncio.wait([task])

    stack.push_async_callback(end)


async def _until_end(activity: Activity) -> None:
    """Wait until the daemon closes this process's standard input, or the server is idle."""
    lines = asyncio.StreamReader(limit=_LINE)
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    waiting = {asyncio.create_task(_drained(lines)), asyncio.create_task(activity.idle.wait())}
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel(*waiting)


async def _drained(lines: asyncio.StreamReader) -> None:
    while await lines.read(_LINE):
        pass
