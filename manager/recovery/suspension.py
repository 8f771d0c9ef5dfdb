"""Suspends the leader's loops that act on the outside or on a schedule."""

from contextlib import suppress

from flota.manager.store import Store, WatchClosed
from flota.v1.objects_pb2 import Cluster


def is_suspended(cluster: Cluster) -> bool:
    """Whether the swarm is a drill, or its recovery has not started the services yet."""
    return cluster.HasField("recovery") and (cluster.recovery.drill or not cluster.recovery.started)


async def until_resumed(store: Store) -> None:
    """Return when such a loop may run. A swarm is suspended only from its restore on, so a running loop never stops."""
    while store.cluster is not None and is_suspended(store.cluster):
        with suppress(WatchClosed), store.watch("cluster") as changes:
            await changes.next()
