"""The score's term that keeps services with a single replica from gathering on one node or in one zone. Pure.

Such a service has no spread of its own. By load alone, an empty node would get all of them in a drain or a reboot.
"""

import math
from collections import Counter

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.nodes import NodeInfo, NodeSet
from flota.manager.scheduler.candidates import Candidates, Zone

# Up to this multiple of the mean load, the term outranks the load of a node that is not full.
_LOAD_TOLERANCE = 1.2
ABOVE_TOLERANCE = (math.inf,)


class SharedFate:
    """Counts the other services that would stop together with a single replica of `memory` bytes."""

    def __init__(self, nodes: NodeSet, candidates: Candidates, demand: Demand, memory: int) -> None:
        own = nodes.by_service.get(demand.service_id, {})
        self._own_node = next(iter(own)) if len(own) == 1 else ""
        self._zones = candidates.zones
        self._in_zone = Counter[Zone]()
        for node_id, zones in candidates.zones.items():
            self._in_zone[zones[0]] += nodes.nodes[node_id].confined - (node_id == self._own_node)
        # The replica counts once, whether or not it has a node at the moment.
        added = 1 - sum(count for node_id, count in own.items() if node_id in candidates.nodes)
        mean = _mean_load(candidates, added * memory, added * demand.cpu)
        self.max_load = min(_LOAD_TOLERANCE * mean, 1.0)

    def term(self, info: NodeInfo, load: float) -> tuple[float, ...]:
        """Return the one-node services in the node's outermost zone, if it has one, and on the node itself."""
        if load > self.max_load:
            return ABOVE_TOLERANCE
        on_node = info.confined - (info.id == self._own_node)
        return (self._in_zone[self._zones[info.id][0]], on_node) if self._zones else (on_node,)


def _mean_load(candidates: Candidates, memory: float, cpu: float) -> float:
    """Return the load that tasks put on the nodes together, with this much more memory and CPU."""
    for info in candidates.nodes.values():
        memory += info.expected
        cpu += info.reserved_cpu
    total_memory, total_cpu = candidates.capacity
    return max(memory / max(total_memory, 1), cpu / max(total_cpu, 1))
