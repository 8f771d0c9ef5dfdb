"""Leases of floating addresses: which node may hold each address, and from when. Pure. Times are monotonic seconds.

Two nodes never hold the same address, even in a network partition:

* A node holds an address for LEASE seconds from sending a renewal request that the leader then granted.
* Before the leader moves an address, it stops renewing the lease. It then waits until the holder has released the
  address, or until LEASE + MARGIN seconds have passed since the last renewal.
* A new leader does not know when a lease was last renewed. Each renewal needs a quorum (loop.py), so the new leader
  derives an upper bound from the time at which its voters last heard from a leader.

An address stays on its node while that node is eligible. Otherwise it moves to the node with the fewest addresses. It
moves for balance only if that evens out the distribution.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Interface, IPv6Interface, ip_interface

from flota.specs.networks.floating_addresses import LEASE, MARGIN
from flota.v1.objects_pb2 import FloatingAddress

type Key = tuple[str, int]
# Seconds for which a node has the lowest priority after it stops or lets a lease expire.
_AVOIDED_SECONDS = 30.0
_SUCCESSORS = 2


@dataclass(frozen=True)
class LeasePlan:
    """The addresses to store, and the time of the next check (None = at the next change)."""

    addresses: list[FloatingAddress]
    wake_at: float | None


class Grants:
    """One leader's in-memory state of the leases."""

    def __init__(self, began: float) -> None:
        """`began` is a time after which no other leader has renewed a lease."""
        self._began = began
        # The time at which each lease was last granted or renewed.
        self._confirmed: dict[Key, float] = {}
        self._withdrawn: set[Key] = set()
        self._released: set[Key] = set()
        # By node id: the time until which the node has the lowest priority.
        self._unreachable: dict[str, float] = {}

    def confirm(self, one: FloatingAddress, now: float) -> bool:
        """Renew the node's lease for another LEASE seconds. Return False if the lease was withdrawn."""
        key = _key(one)
        if key in self._withdrawn:
            return False
        self._confirmed[key] = now
        return True

    def release(self, one: FloatingAddress, now: float) -> None:
        """Record that the node has released the address. This grant can no longer be renewed."""
        if _key(one) not in self._withdrawn:
            # The leader had not withdrawn the lease, so the node must be stopping.
            self._unreachable[one.node_id] = now + _AVOIDED_SECONDS
        self._withdrawn.add(_key(one))
        self._released.add(_key(one))

    def plan(
        self,
        wanted: Sequence[str],
        stored: Iterable[FloatingAddress],
        nodes: Mapping[str, Iterable[str]],
        grant: int,
        now: float,
        unsure: Collection[str] = (),
    ) -> LeasePlan:
        """Compute the next assignments. `nodes` maps eligible nodes to their subnets, and `grant` numbers new leases.

        `unsure` lists nodes that have not reported recently. They get no new address, but keep the leases that they
        renew.
        """
        known = {one.address: one for one in stored}
        self._forget(known.values())
        self._unreachable = {id: until for id, until in self._unreachable.items() if until > now}
        load = Counter(one.node_id for one in known.values())
        result, wakes = [], []
        for address in dict.fromkeys((*known, *wanted)):
            one = known.get(address)
            fitting = [id for id, subnets in nodes.items() if fits(address, subnets)] if address in wanted else []
            if one is not None:
                ends = self._free_at(one)
                target = self._choose([id for id in fitting if id != one.node_id], load)
                if self._stays(one, one.node_id in (*fitting, *unsure), address in wanted, target, load, now):
                    result.append(one)
                    wakes.append(ends)
                    continue
                self._withdrawn.add(_key(one))
                if now < ends:
                    result.append(one)
                    wakes.append(ends)
                    continue
                if _key(one) not in self._released:
                    self._unreachable[one.node_id] = now + _AVOIDED_SECONDS
                load[one.node_id] -= 1
            target = self._choose(fitting, load)
            if target:
                load[target] += 1
                given = FloatingAddress(address=address, node_id=target, grant=grant)
                self._confirmed[_key(given)] = now
                result.append(given)
                wakes.append(self._free_at(given))
        return LeasePlan(result, min((at for at in wakes if at > now), default=None))

    def _stays(
        self, one: FloatingAddress, fit: bool, wanted: bool, target: str, load: Mapping[str, int], now: float
    ) -> bool:
        """Whether the node may go on holding the address."""
        if not wanted or _key(one) in self._withdrawn:
            return False
        if not target:
            # No other node is eligible for the address.
            return True
        # Rebalance one address at a time, since a further move may turn out to be unnecessary.
        fairer = not self._withdrawn and target not in self._unreachable and load[one.node_id] - load[target] > 1
        return fit and now < self._free_at(one) and not fairer

    def _free_at(self, one: FloatingAddress) -> float:
        """The time at which the address becomes free, unless its lease is renewed."""
        if _key(one) in self._released:
            return 0.0
        return self._confirmed.get(_key(one), self._began) + LEASE + MARGIN

    def _choose(self, nodes: Iterable[str], load: Mapping[str, int]) -> str:
        """Return the id of the best node, or an empty string if there is none."""
        return min(nodes, key=lambda id: (self._unreachable.get(id, 0.0), load.get(id, 0), id), default="")

    def _forget(self, stored: Iterable[FloatingAddress]) -> None:
        """Forget the leases that are no longer in the store. Their grant numbers are never reused."""
        keys = {_key(one) for one in stored}
        self._confirmed = {key: at for key, at in self._confirmed.items() if key in keys}
        self._withdrawn &= keys
        self._released &= keys


def successors(
    addresses: Iterable[str], holders: Collection[str], nodes: Mapping[str, Iterable[str]], known: Sequence[str]
) -> list[str]:
    """Choose two standby nodes per address, besides the current holders. Standby nodes poll for leases continuously.

    A holder that fails together with the leader is thus replaced before its session expires. Nodes in `known` are
    preferred.
    """
    line = [id for id in dict.fromkeys((*known, *sorted(nodes))) if id in nodes and id not in holders]
    chosen: dict[str, None] = {}
    for address in addresses:
        fitting = [id for id in line if fits(address, nodes[id])]
        # Prefer nodes that were already chosen for another address.
        chosen |= dict.fromkeys(sorted(fitting, key=lambda id: id not in chosen)[:_SUCCESSORS])
    return sorted(chosen)


def fits(address: str, subnets: Iterable[str]) -> bool:
    """Whether one of the subnets contains the address. Nodes report subnets unchecked, so invalid ones are ignored."""
    own = _parsed(address)
    return own is not None and any((subnet := _parsed(text)) and own.ip in subnet.network for text in subnets)


# Cached, because thousands of nodes share the same few subnets.
@lru_cache(maxsize=10_000)
def _parsed(text: str) -> IPv4Interface | IPv6Interface | None:
    try:
        return ip_interface(text)
    except ValueError:
        return None


def _key(one: FloatingAddress) -> Key:
    return one.address, one.grant
