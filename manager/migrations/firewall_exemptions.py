"""Exempts the ports that a release before 0.11.0 has published from the nodes' firewalls, which they have bypassed."""

from functools import partial

from flota.manager.clocks.time_slicing import result_of
from flota.manager.controllers.firewall_exemptions import published_ports, set_exemptions
from flota.manager.store import Store
from flota.specs import features
from flota.v1.types_pb2 import NodeState


async def record_exemptions(store: Store) -> None:
    """Exempt all published ports, if the last leader was of such a release."""
    cluster = store.cluster
    if cluster is None:
        return
    if cluster.HasField("firewall_exemptions"):
        # If the swarm has gone back from 0.11.0, the list lacks the ports that have been published since.
        nodes = (node for node in store.nodes if node.status.state != NodeState.NODE_STATE_DOWN)
        is_followed = any(node.description.has_firewall_exemptions for node in nodes)
        if is_followed or features.supports(cluster, features.FIREWALL_DECIDES):
            return
    await store.update(partial(set_exemptions, await result_of(published_ports(store))))
