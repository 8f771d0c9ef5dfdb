"""Nodes and placed tasks for the scheduler's tests."""

from collections import Counter
from random import Random

from flota.manager.eligibility.demand import Demand
from flota.manager.eligibility.nodes import NodeSet
from flota.manager.scheduler.placement import Group, Outcome, Placement
from flota.v1.objects_pb2 import Node
from flota.v1.types_pb2 import NodeState

GIB = 1 << 30


def node(name: str, cpus: float = 8, memory: int = 16, **labels: str) -> Node:
    made = Node(id=name)
    made.description.hostname = name
    made.status.state = NodeState.NODE_STATE_READY
    made.description.platform.os, made.description.platform.architecture = "linux", "x86_64"
    made.description.resources.nano_cpus = int(cpus * 1e9)
    made.description.resources.memory_bytes = memory * GIB
    made.spec.annotations.labels.update(labels)
    return made


class SchedulerNodes:
    """A set of nodes and the tasks placed on them."""

    def __init__(self, *nodes: Node) -> None:
        self.set = NodeSet()
        for each in nodes:
            self.set.put_node(each)
        self.placement = Placement(self.set, Random(1))
        self._made = 0

    def place(self, count: int = 1, now: float = 0.0, **demand: object) -> Outcome:
        asked = Demand(**{"service_id": "web", "version": 1} | demand)  # type: ignore[arg-type]
        ids = [f"t{self._made + number}" for number in range(count)]
        self._made += count
        return self.placement.place([Group(asked, ids)], now)

    def put(self, on: str, count: int = 1, service: str = "web", **demand: object) -> None:
        """Add tasks that already run on the node `on`."""
        for _ in range(count):
            self._made += 1
            asked = Demand(**{"service_id": service, "version": 1} | demand)  # type: ignore[arg-type]
            self.set.assume(f"t{self._made}", self.set.nodes[on], asked)

    def on(self, service: str = "web") -> Counter[str]:
        return Counter(self.set.by_service.get(service, {}))
