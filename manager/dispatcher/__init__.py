"""The managers' service for workers: sessions and liveness, assignments, task status (proto/flota/v1/dispatcher.proto).

`Dispatcher` (dispatcher.py) is the servicer. While this manager leads, it has a `Term` (term.py), which owns the other
components:

* `worker_sessions` opens and ends sessions, and `heartbeats` keeps them alive.
* `presence` decides which nodes are up, and `node_writer` stores that in the nodes.
* `assignments` tracks the objects that each node needs, and `peers` describes other nodes' tasks to it.
* `assignment_streams` passes those to each node's `outbox`, which turns them into messages.
* `status` commits the task statuses that workers report.

The store is written only for changes, never for a heartbeat. Semantics: SwarmKit's manager/dispatcher.
"""

from flota.manager.dispatcher.dispatcher import Dispatcher

__all__ = ["Dispatcher"]
