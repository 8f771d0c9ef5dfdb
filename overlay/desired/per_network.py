"""State derived from one network's peers and services: forwarding entries, virtual addresses, used addresses. Pure.

A network may have thousands of peers, and every node on it receives each change. So only the state that depends on a
changed peer or service is recomputed. The model replaces a message when it changes, so an identity check finds changes.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Set

from flota.overlay.desired import virtual_addresses as balance
from flota.overlay.desired.forwarding import ForwardingTable, Viewpoint
from flota.overlay.desired.virtual_addresses import Balance
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService


class NetworkState:
    """One network as one node sees it. `balance` and `sticky` are replaced, never mutated, so callers may keep them."""

    def __init__(self, viewpoint: Viewpoint) -> None:
        self.viewpoint = viewpoint
        self.table = ForwardingTable(viewpoint)
        self.balance: Balance = {}
        self.sticky: set[str] = set()
        self._peers: dict[str, NetworkPeer] = {}
        self._services: dict[str, NetworkService] = {}
        self._former: dict[str, str] = {}
        self._addresses: Counter[str] = Counter()
        # By service: its ready peers, and its part of `balance`.
        self._ready: dict[str, dict[str, NetworkPeer]] = {}
        self._balances: dict[str, Balance] = {}

    @property
    def addresses(self) -> Set[str]:
        """The addresses of all peers, without prefix length."""
        return self._addresses.keys()

    def follow(
        self,
        peers: Mapping[str, NetworkPeer],
        services: Mapping[str, NetworkService],
        former: Mapping[str, str] | None = None,
    ) -> None:
        """Update the state from the network's current peers and services, both keyed by ID.

        `former` maps virtual addresses in retired subnets to their service IDs (RetiredSubnets.virtual_ips).
        """
        stale = _changed(self._services, services)
        if self._former != (now := dict(former or {})):
            stale |= {*self._former.values(), *now.values()}
            self._former = now
        if stale:
            self._services = dict(services)
            self.sticky = balance.sticky_addresses(services.values())
        for task_id in _changed(self._peers, peers):
            old, new = self._peers.get(task_id), peers.get(task_id)
            self.table.change(old, new)
            if old is not None:
                self._remove(old, stale)
            if new is not None:
                self._add(new, stale)
        if stale:
            self._rebalance(stale)

    def _add(self, peer: NetworkPeer, stale: set[str]) -> None:
        self._peers[peer.task_id] = peer
        for address in _addresses(peer):
            self._addresses[address] += 1
        if peer.ready:
            self._ready.setdefault(peer.service_id, {})[peer.task_id] = peer
            stale.add(peer.service_id)

    def _remove(self, peer: NetworkPeer, stale: set[str]) -> None:
        del self._peers[peer.task_id]
        for address in _addresses(peer):
            if others := self._addresses.pop(address) - 1:
                self._addresses[address] = others
        if peer.ready:
            del self._ready[peer.service_id][peer.task_id]
            stale.add(peer.service_id)

    def _rebalance(self, service_ids: Iterable[str]) -> None:
        for service_id in service_ids:
            ready = self._ready.get(service_id, {})
            if not ready:
                self._ready.pop(service_id, None)
            if (service := self._services.get(service_id)) is None:
                self._balances.pop(service_id, None)
            else:
                self._balances[service_id] = balance.wanted([service], ready.values(), self.viewpoint.node_id)
        self.balance = {address: behind for one in self._services for address, behind in self._balances[one].items()}
        for address, service_id in self._former.items():
            present = self._services[service_id].virtual_ip.partition("/")[0] if service_id in self._services else ""
            if present in self.balance:
                self.balance[address] = self.balance[present]
                if present in self.sticky:
                    self.sticky = self.sticky | {address}


def _changed(old: Mapping[str, object], new: Mapping[str, object]) -> set[str]:
    return {key for key, value in new.items() if old.get(key) is not value} | (old.keys() - new.keys())


def _addresses(peer: NetworkPeer) -> list[str]:
    return [address.partition("/")[0] for address in peer.addresses]
