"""Answers from the last worker's saved names, until a worker has the port again."""

import asyncio
import fcntl
import os
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path

from flota.overlay.addresses import task_namespace
from flota.overlay.desired.assignments import Model
from flota.overlay.dns import sockets
from flota.overlay.dns.task_servers import TaskServers
from flota.overlay.dns.upstream import HostConfiguration
from flota.overlay.dns_standby.task_sockets import open_in_tasks
from flota.overlay.errors import KernelRefused
from flota.overlay.kernel.threads import NamespaceThreads
from flota.overlay.tasks import egress, interfaces

# In seconds. The timeout is TimeoutStopSec of flota.service.
_POLL_INTERVAL, _STOP_TIMEOUT = 0.2, 120.0
# A worker binds the ports of all tasks together, so it is enough to poll a few.
_SAMPLE_SIZE = 4


def serve(run_directory: Path, opened: Mapping[Path, sockets.Sockets], home: int, *, wait: bool) -> None:
    """Serve the sockets, which are keyed by their namespace. `home` is the node's namespace."""
    threads = NamespaceThreads(home)
    with ExitStack() as stack, suppress(TimeoutError, BlockingIOError):
        stack.callback(threads.stop)
        if wait:
            asyncio.run(_until_worker_stops(threads, opened))
            opened = {**opened, **open_in_tasks(run_directory, home, skipped=opened)}
        asyncio.run(_answer(run_directory, opened, threads, stack))


async def _until_worker_stops(threads: NamespaceThreads, paths: Iterable[Path]) -> None:
    async with asyncio.timeout(_STOP_TIMEOUT):
        while any(await _bound_ports(threads, paths)):  # noqa: ASYNC110 - no such event
            await asyncio.sleep(_POLL_INTERVAL)


async def _answer(
    run_directory: Path, opened: Mapping[Path, sockets.Sockets], threads: NamespaceThreads, stack: ExitStack
) -> None:
    # Each worker of a crash loop starts a server, and one is enough.
    lock = os.open(run_directory / "netns", os.O_RDONLY)
    stack.callback(os.close, lock)
    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    servers = TaskServers(run_directory, Model(), threads, HostConfiguration(Path("/etc/resolv.conf")))
    for task in map(egress.without, interfaces.recall(run_directory).values()):
        namespace = task_namespace(run_directory, task.id)
        listening = opened.get(namespace)
        if listening and servers.has_saved_names(task):
            # On a kernel without nft_tproxy, TCP clients wait for the next worker.
            with suppress(KernelRefused, OSError):
                listening = replace(listening, stream=await threads.inside(namespace, sockets.open_standby_listener))
            servers.resume(task, listening)
    # Serve at least once: the queued queries have not reached a worker that started meanwhile.
    while True:
        await asyncio.sleep(_POLL_INTERVAL)
        # Raw sockets get the worker's queries too, so the outdated names must not stay for a task that it cannot adopt.
        if await _bound_ports(threads, opened) != {False}:
            break
    fcntl.flock(lock, fcntl.LOCK_UN)
    await asyncio.gather(*(server.drain() for server in servers))
    await servers.stop_all()


async def _bound_ports(threads: NamespaceThreads, paths: Iterable[Path]) -> set[bool]:
    """Whether a worker has the port, in each of the first few namespaces that still exist."""
    found: list[bool] = []
    for path in paths:
        with suppress(OSError):
            found.append(await threads.inside(path, sockets.is_bound))
        if len(found) == _SAMPLE_SIZE:
            break
    return set(found)
