"""Connection draining: a task is stopped only after all nodes have stopped sending new connections to it.

The task is removed from DNS, virtual addresses and published ports on all nodes before it gets the stop signal, so no
connection is opened to a process that is about to exit. Every node that could send to the task must confirm the
removal. The wait for a node that does not answer (it may be partitioned) is limited to `LIMIT` seconds. A node without
a session keeps sending, and its worker may be restarting, so it has `RETURN` seconds from the session's end to confirm.
Likewise, a new task waits up to `START_LIMIT` seconds for the nodes that enforce a network policy.

Those times are short, because a service without a ready task waits too. While another task serves, or new connections
are held, waiting fails no request, and a slow or restarting node gets more time (`extra_time`), up to
MAX_DRAINING_TIME in total. delayed_stops.py stores such long waits.

A client that has resolved the task's own address bypasses the load balancer. If there may be one, the task also keeps
running until the last DNS answer has expired.

No I/O. The module works with ids only.
"""

import asyncio
from collections.abc import Callable, Iterable

from flota.base.deadlines import MAX_DRAINING_TIME
from flota.specs.networks.network_options import DNS_CACHE_TIMEOUT

# Seconds to wait for a node's confirmation. It usually takes milliseconds, and a few hundred on a very busy node.
LIMIT = 1.0
START_LIMIT = 5.0
# Seconds to wait for a node whose session has ended. A worker restarts in 1-2 s, and its reverse proxy takes a little
# longer.
RETURN = 5.0
# Seconds between checks of a node that has got extra time.
_POLL_INTERVAL = 0.25


class ConnectionDraining:
    """Holds tasks until nodes have confirmed. `release(task_id)` is called once per held task. Call `end` when done."""

    def __init__(self, release: Callable[[str], None], extra_time: Callable[[str, str], float]) -> None:
        """`extra_time(task_id, node_id)` returns the seconds for which a node is awaited beyond its deadline."""
        self._extra_time = extra_time
        self._release = release
        # Task → node → deadline for its confirmation.
        self._waiting: dict[str, dict[str, float]] = {}
        self._limits: dict[str, asyncio.TimerHandle] = {}
        self._held_at: dict[str, float] = {}
        self._cached: set[str] = set()
        self._time = asyncio.get_running_loop().time
        # The time at which each node's session ended. Sessions with an earlier leader count as ended at `_began`.
        self._began = self._time()
        self._left: dict[str, float] = {}

    def hold(self, task_id: str, nodes: Iterable[str], absent: Iterable[str] = (), *, starts: bool = False) -> None:
        """Hold the task until `nodes` have confirmed, as well as the `absent` nodes that may return soon."""
        if task_id in self._waiting:
            return
        now = self._time()
        waiting = dict.fromkeys(nodes, now + (START_LIMIT if starts else LIMIT))
        waiting |= {node_id: self._left.get(node_id, self._began) + RETURN for node_id in absent}
        self._waiting[task_id] = waiting
        self._held_at[task_id] = now
        self._poll(task_id)

    def await_dns_caches(self, task_id: str) -> None:
        """Hold the task for DNS_CACHE_TIMEOUT after its last confirmation. It must be held, or be about to be."""
        self._cached.add(task_id)

    def confirmed(self, node_id: str, task_ids: Iterable[str]) -> None:
        """Record that the node no longer sends to these tasks."""
        for task_id in task_ids:
            waiting = self._waiting.get(task_id, {})
            if waiting.pop(node_id, None) is not None and not waiting:
                self._poll(task_id)

    def left(self, node_id: str, returns: bool) -> None:
        """Record that the node's stream ended. Its confirmation is still awaited only if `returns` is set."""
        self._left[node_id] = now = self._time()
        for task_id in self._held_by(node_id):
            self._waiting[task_id][node_id] = now + RETURN if returns else now
            self._poll(task_id)

    def returned(self, node_id: str) -> list[str]:
        """Record that the node has a stream again, and return the tasks that it must confirm."""
        self._left.pop(node_id, None)
        return self._held_by(node_id)

    def awaited_nodes(self) -> dict[str, str]:
        """Return, by task id, one of the nodes that the task waits for."""
        return {task_id: min(nodes) for task_id, nodes in self._waiting.items() if nodes}

    def end(self) -> None:
        """Cancel all timers. No more tasks are released."""
        for limit in self._limits.values():
            limit.cancel()
        self._limits.clear()
        self._waiting.clear()

    def _held_by(self, node_id: str) -> list[str]:
        return [task_id for task_id, nodes in self._waiting.items() if node_id in nodes]

    def _poll(self, task_id: str) -> None:
        """Release the task if no confirmation is missing. Otherwise check again at the next deadline."""
        if task_id in self._limits:
            self._limits.pop(task_id).cancel()
        now = self._time()
        if now >= self._held_at[task_id] + MAX_DRAINING_TIME:
            self._waiting[task_id].clear()
        waiting = self._waiting[task_id] = {
            node_id: until
            for node_id, until in self._waiting[task_id].items()
            if until > now or until + self._extra_time(task_id, node_id) > now
        }
        if waiting:
            at = max(min(waiting.values()), now + _POLL_INTERVAL)
            self._limits[task_id] = asyncio.get_running_loop().call_at(at, self._poll, task_id)
        elif task_id in self._cached:
            self._cached.remove(task_id)
            self._limits[task_id] = asyncio.get_running_loop().call_later(DNS_CACHE_TIMEOUT, self._poll, task_id)
        else:
            del self._waiting[task_id]
            del self._held_at[task_id]
            self._release(task_id)
