"""Chooses what to probe next, within limits that do not depend on the size of the swarm. Pure."""

from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import chain, islice, zip_longest
from random import Random
from typing import TypeVar

from flota.v1.dispatcher_pb2 import NetworkPeer

T = TypeVar("T")

# Limits of one sample: networks, tasks that are looked at in each of them, and tasks that are probed.
MAX_NETWORKS, MAX_CANDIDATES, MAX_PATHS = 6, 100, 24
_MAX_REMEMBERED = 10_000


class Sampler:
    """Networks take turns, and the nodes that were not probed for the longest time come first."""

    def __init__(self, random: Random) -> None:
        self._random = random
        self._samples = 0
        self._network_offset = 0
        # The number of the last sample that had a node, and a node on a network.
        self._node_sampled: dict[str, int] = {}
        self._path_sampled: dict[tuple[str, str], int] = {}

    def networks(self, network_ids: Iterable[str]) -> list[str]:
        """The next networks in turn."""
        ordered = sorted(network_ids)
        start = self._network_offset % len(ordered) if ordered else 0
        self._network_offset = start + MAX_NETWORKS
        return (ordered[start:] + ordered[:start])[:MAX_NETWORKS]

    def some(self, items: Collection[T], limit: int) -> list[T]:
        """Up to `limit` of the items, in random order."""
        return self._random.sample(list(items), min(limit, len(items)))

    def tasks(
        self, networks: Iterable[Mapping[str, NetworkPeer]], is_eligible: Callable[[NetworkPeer], bool]
    ) -> list[NetworkPeer]:
        """Eligible tasks of these networks: at most one for each network and node, on as many nodes as possible."""
        candidates = chain.from_iterable(self.some(peers.values(), MAX_CANDIDATES) for peers in networks)
        paths = {(peer.network_id, peer.node_id): peer for peer in candidates if is_eligible(peer)}
        by_node: dict[str, list[NetworkPeer]] = {}
        for path in sorted(paths, key=lambda one: self._path_sampled.get(one, 0)):
            by_node.setdefault(path[1], []).append(paths[path])
        rows = [by_node[node_id] for node_id in sorted(by_node, key=lambda one: self._node_sampled.get(one, 0))]
        chosen = list(islice((peer for peer in chain.from_iterable(zip_longest(*rows)) if peer is not None), MAX_PATHS))
        self._remember(chosen)
        return chosen

    def _remember(self, chosen: Iterable[NetworkPeer]) -> None:
        if len(self._path_sampled) > _MAX_REMEMBERED:
            self._path_sampled.clear()
            self._node_sampled.clear()
        self._samples += 1
        for peer in chosen:
            self._node_sampled[peer.node_id] = self._path_sampled[peer.network_id, peer.node_id] = self._samples
