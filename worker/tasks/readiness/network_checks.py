"""HTTP and TCP health checks, which the worker runs from inside a task's network namespace.

Checks connect to the task's address, not to loopback: a program that listens only on 127.0.0.1 is unreachable for
clients, and must fail the check.
"""

import asyncio
import errno
import os
from contextlib import closing

from flota.base import http_requests
from flota.base.background import cancel
from flota.specs.networks.network_options import HOST
from flota.v1.objects_pb2 import Task
from flota.worker.runtime.container import NotStarted
from flota.worker.runtime.execution.processes import Completed
from flota.worker.tasks.dependencies import Dialer
from flota.worker.tasks.readiness.health import Check

_AGENT = "flota-health-check"
# A timeout is counted in ticks of at most this many seconds.
_TICK = 0.25
# Errors that mean that the worker is short of resources. They are not failures of the task.
_OWN_SHORTAGES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS)


async def check_over_network(check: Check, task: Task, dialer: Dialer) -> Completed:
    """Run one check. Raises TimeoutError.

    The timeout is counted in ticks instead of elapsed time, so a stalled worker does not fail a task that answered in
    time.
    """
    tick = min(_TICK, check.timeout / 4)
    checking = asyncio.create_task(_check(check, task, dialer), name=f"health check of {task.id}")
    try:
        for _ in range(round(check.timeout / tick)):
            await asyncio.wait([checking], timeout=tick)
            if checking.done():
                return checking.result()
        raise TimeoutError
    finally:
        await cancel(checking)


def address_of(task: Task, dialer: Dialer) -> str:
    """The task's first address, IPv4 by preference; loopback if it has none."""
    addresses = [address.partition("/")[0] for attachment in task.networks for address in attachment.addresses]
    if any(attachment.network_id == HOST for attachment in task.networks) and dialer.listen_address:
        addresses.append(dialer.listen_address)
    return min(addresses, key=lambda address: ":" in address, default="127.0.0.1")


async def _check(check: Check, task: Task, dialer: Dialer) -> Completed:
    address = address_of(task, dialer)
    place = f"[{address}]:{check.port}" if ":" in address else f"{address}:{check.port}"
    what = f"GET http://{place}{check.path}" if check.path else f"connection to {place}"
    try:
        with closing(await dialer.connect(task, address, check.port)) as connection:
            if not check.path:
                return Completed(0, f"{what}: accepted")
            status, _ = await http_requests.get(connection, check.path, task.health_host or place, agent=_AGENT)
    except OSError as error:
        if error.errno in _OWN_SHORTAGES:
            raise NotStarted(error.strerror) from None
        return Completed(1, f"{what}: {os.strerror(error.errno) if error.errno else error}")
    return Completed(0 if 200 <= status < 400 else 1, f"{what}: {f'status {status}' if status else 'no HTTP response'}")
