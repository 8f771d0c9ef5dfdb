"""How many connections and replaced processes fit into the reverse proxy's memory budget.

A replaced process is an old HAProxy process that keeps serving its open connections after a reload.
"""

import resource

from flota.base.processes.memory_budgets import PROXY

# The memory budget per connection (TLS state, buffers, two sockets), and per replaced process. A pending HTTPS request
# takes about 60 KiB, and a process itself about 8 MiB. The kernel kills a proxy that exceeds its memory limit.
# The rest of a connection's budget lets one in 50 have an HTTP/2 upload that its task does not read. Such an upload
# fills the socket queues with about 1.6 MiB, of which 1 MiB is its window.
_PER_CONNECTION, _PER_REPLACED = 92 << 10, 30 << 20
_MAX_REPLACED = 64
# A request may take a connection of the inner frontend too (frontends.py). holding.lua depends on this number.
_STAGES = 2
# Descriptors for listeners, threads and admin connections.
_OTHER_FILES = 1000


def max_connections() -> int:
    """Each frontend's `maxconn`."""
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    return min(PROXY.limit() // _PER_CONNECTION, (files - min(files // 2, _OTHER_FILES)) // (2 * _STAGES))


def arguments() -> list[str]:
    """HAProxy's options for its limits. Without them, it allocates tables for all descriptors: 90 MiB for a million."""
    return ["-N", str(max_connections()), "-n", str(_STAGES * max_connections())]


def max_replaced() -> int:
    """The number of replaced processes that may keep serving their connections."""
    return min(PROXY.limit() // _PER_REPLACED, _MAX_REPLACED)
