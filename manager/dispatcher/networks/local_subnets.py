"""Chooses the subnets that workers may use for node-local networks, avoiding all nodes and networks. No I/O."""

from collections import Counter
from collections.abc import Iterator
from ipaddress import IPv4Network

from flota.manager.store import Event, ReadTables
from flota.specs.networks.address_ranges import parsed, ranges_of
from flota.specs.networks.local_subnets import Source, Span
from flota.specs.networks.subnets import subnets_of
from flota.v1.dispatcher_pb2 import LocalSubnets
from flota.v1.objects_pb2 import Cluster, Network, Node
from flota.v1.store_pb2 import StoreAction


class OfferedSubnets:
    """Call `begin`, then pass the store's events to `note`. `current` is None until `begin` is exhausted."""

    def __init__(self, tables: ReadTables) -> None:
        self._tables = tables
        self._source = Source()
        self._ranges: dict[str, list[IPv4Network]] = {}
        self._taken: Counter[Span] = Counter()
        self.current: LocalSubnets | None = None

    def begin(self) -> Iterator[None]:
        """Load the store's current state, yielding after each step.

        Pass changes made meanwhile to `note` afterwards.
        """
        self._source = Source.of(next(iter(self._tables.clusters), None))
        self._ranges.clear()
        self._taken.clear()
        objects: tuple[Node | Network, ...] = (*self._tables.nodes, *self._tables.networks)
        for obj in objects:
            self._set(obj.id, _ranges_of(obj))
            yield
        self._choose()

    def note(self, event: Event) -> bool:
        """Apply an event. Return whether `current` has changed."""
        obj = event.object
        if isinstance(obj, Node | Network):
            is_news = self._set(obj.id, [] if event.kind == StoreAction.KIND_REMOVE else _ranges_of(obj))
            return is_news and self._choose()
        if isinstance(obj, Cluster) and (source := Source.of(obj)) != self._source:
            self._source = source
            self._taken = Counter(source.span(one) for ranges in self._ranges.values() for one in ranges)
            return self._choose()
        return False

    def _set(self, owner: str, ranges: list[IPv4Network]) -> bool:
        """Set the ranges of a node or network. Return whether any span became used or free."""
        before = self._ranges.pop(owner, [])
        if ranges:
            self._ranges[owner] = ranges
        if ranges == before:
            return False
        coming, going = (list(map(self._source.span, some)) for some in (ranges, before))
        is_news = any(span not in self._taken for span in coming)
        self._taken.update(coming)
        for span in going:
            self._taken[span] -= 1
            if not self._taken[span]:
                del self._taken[span]
                is_news = True
        return is_news

    def _choose(self) -> bool:
        source = self._source
        of_networks = (source.span(one) for network in self._tables.networks for one in _ranges_of(network))
        # One node with routes to everything must not prevent the other nodes from having networks.
        subnets = source.clear_of(self._taken) or source.clear_of(of_networks)
        # The `bridge` network needs a subnet even when the pool is full.
        subnets = subnets or Source().clear_of(self._taken)[:1]
        before, self.current = self.current, LocalSubnets(subnets=map(str, subnets))
        return self.current != before


def _ranges_of(obj: Node | Network) -> list[IPv4Network]:
    found = ranges_of(obj) if isinstance(obj, Node) else [*subnets_of(obj), *parsed(obj.retired.subnets)]
    return [one for one in found if isinstance(one, IPv4Network)]
