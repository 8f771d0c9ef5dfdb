"""Serves UDP from the last worker's saved names, until a worker has the port of every remaining task."""

import asyncio
import fcntl
import os
from collections.abc import Collection, Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from flota.overlay.addresses import task_namespace
from flota.overlay.desired.assignments import Model
from flota.overlay.dns import sockets
from flota.overlay.dns.task_servers import TaskServers
from flota.overlay.dns.upstream import HostConfiguration
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.tasks import egress, interfaces

# In seconds. The timeout is TimeoutStopSec of flota.service.
_POLL_INTERVAL, _STOP_TIMEOUT = 0.2, 30.0


def serve(run_directory: Path, opened: Mapping[Path, sockets.Sockets], home: int, *, wait: bool) -> None:
    """Serve the sockets, which are keyed by their namespace. `home` is the node's namespace."""
    threads = NamespaceThreads(home)
    with ExitStack() as stack, suppress(TimeoutError, BlockingIOError):
        stack.callback(threads.stop)
        if wait:
            asyncio.run(_until_worker_stops(threads, opened))
        # Each worker of a crash loop starts a server, and one is enough.
        lock = os.open(run_directory / "netns", os.O_RDONLY)
        stack.callback(os.close, lock)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        asyncio.run(_answer(run_directory, opened, threads, stack))


async def _until_worker_stops(threads: NamespaceThreads, paths: Collection[Path]) -> None:
    async with asyncio.timeout(_STOP_TIMEOUT):
        while any(map(Path.exists, paths)) and not await _is_needed(threads, paths):  # noqa: ASYNC110 - no such event
            await asyncio.sleep(_POLL_INTERVAL)


async def _answer(
    run_directory: Path, opened: Mapping[Path, sockets.Sockets], threads: NamespaceThreads, stack: ExitStack
) -> None:
    servers = TaskServers(run_directory, Model(), threads, HostConfiguration(Path("/etc/resolv.conf")))
    for task in map(egress.without, interfaces.recall(run_directory).values()):
        listening = opened.get(task_namespace(run_directory, task.id))
        # Without a network's names, the server would deny that they exist. Such queries wait for the next worker.
        if listening and all(attachment.network_id in servers.resolver.model.networks for attachment in task.networks):
            stack.enter_context(servers.resolver.with_own_name(task, is_checked=False))
            servers.start(task, listening)
    # Serve at least once: the queued queries have not reached a worker that started meanwhile.
    while True:
        await asyncio.sleep(_POLL_INTERVAL)
        if not await _is_needed(threads, opened):
            break
    await asyncio.gather(*(server.drain() for server in servers))
    await servers.stop_all()


async def _is_needed(threads: NamespaceThreads, paths: Iterable[Path]) -> bool:
    """Whether one of these namespaces still exists, and has no worker's DNS server."""
    for path in paths:
        with suppress(OSError):
            if not await threads.inside(path, sockets.is_bound):
                return True
    return False
