"""State derived from one network's peers and services: forwarding entries, virtual addresses, living tasks. Pure.

A network may have thousands of peers, and every node on it receives each change. So only the state that depends on a
changed peer or service is recomputed. The model replaces a message when it changes, so an identity check finds changes.
"""

from collections.abc import Iterable, Mapping, Set

from flota.overlay.desired import virtual_addresses as balance
from flota.overlay.desired.dns_records import starts_under_service_name
from flota.overlay.desired.flows import Paths
from flota.overlay.desired.forwarding import ForwardingTable, Viewpoint
from flota.overlay.desired.virtual_addresses import Balance
from flota.v1.dispatcher_pb2 import NetworkPeer, NetworkService


class NetworkState:
    """One network as one node sees it. `balance`, `paths` and `sticky` are replaced, never mutated."""

    def __init__(self, viewpoint: Viewpoint) -> None:
        self.viewpoint = viewpoint
        self.table = ForwardingTable(viewpoint)
        self.balance: Balance = {}
        self.sticky: set[str] = set()
        # By service: the backends that only some clients get (DesiredState.starting_backends).
        self.starting: dict[str, Balance] = {}
        self._peers: dict[str, NetworkPeer] = {}
        self._services: dict[str, NetworkService] = {}
        self._former: dict[str, str] = {}
        self.paths: Paths = {}
        self._lost: Set[str] = frozenset()
        # The addresses of the tasks that got traffic while they were starting, and get none now.
        self.passed_over: set[str] = set()
        # By service: its peers, its part of `balance`, and the addresses of its living tasks.
        self._members: dict[str, dict[str, NetworkPeer]] = {}
        self._balances: dict[str, Balance] = {}
        self._living: dict[str, frozenset[str]] = {}
        # The service of each virtual address. A removed address stays while tasks can finish its connections.
        self._owners: dict[str, str] = {}

    def living(self) -> dict[str, str]:
        """The service ID for the address of each living peer."""
        return {address: service_id for service_id, addresses in self._living.items() for address in addresses}

    def follow(
        self,
        peers: Mapping[str, NetworkPeer],
        services: Mapping[str, NetworkService],
        former: Mapping[str, str] | None = None,
        lost: Set[str] = frozenset(),
    ) -> None:
        """Update the state from the network's current peers and services, both keyed by ID.

        `former` maps virtual addresses in retired subnets to their service IDs (RetiredSubnets.virtual_ips). `lost`
        holds the IDs of withdrawn tasks that have stopped answering.
        """
        stale = _changed(self._services, services)
        if self._former != (now := dict(former or {})):
            stale |= {*self._former.values(), *now.values()}
            self._former = now
        if stale:
            self._services = dict(services)
            self.sticky = balance.sticky_addresses(services.values())
        affected = {peers[task_id].service_id for task_id in lost ^ self._lost if task_id in peers}
        self._lost = lost
        for task_id in _changed(self._peers, peers):
            old, new = self._peers.pop(task_id, None), peers.get(task_id)
            self.table.change(old, new)
            if old is not None and (new is None or new.ready):
                self.passed_over.difference_update(_addresses(old))
            elif old is not None and old.ready and old.starting:
                self.passed_over.update(_addresses(old))
            if old is not None:
                del self._members[old.service_id][task_id]
                (stale if old.ready or starts_under_service_name(old) else affected).add(old.service_id)
            if new is not None:
                self._peers[task_id] = self._members.setdefault(new.service_id, {})[task_id] = new
                (stale if new.ready or starts_under_service_name(new) else affected).add(new.service_id)
        if stale:
            self._rebalance(stale)
        if stale or affected:
            self._update_paths(stale | affected)

    def _update_paths(self, service_ids: Iterable[str]) -> None:
        for service_id in service_ids:
            peers = list(self._members.get(service_id, {}).values())
            # Until another task is ready, clients lose nothing by waiting for a lost task to return.
            if self._lost and any(peer.ready for peer in peers):
                peers = [peer for peer in peers if peer.ready or peer.task_id not in self._lost]
            self._living[service_id] = frozenset(address for peer in peers for address in _addresses(peer))
            if not peers:
                del self._living[service_id]
                self._members.pop(service_id, None)
            self._owners |= dict.fromkeys(self._balances.get(service_id, ()), service_id)
        self._owners = {
            address: service_id
            for address, service_id in (self._owners | self._former).items()
            if address in self.balance or service_id in self._living
        }
        self.paths = {address: self._living.get(owner, frozenset()) for address, owner in self._owners.items()}

    def _rebalance(self, service_ids: Iterable[str]) -> None:
        for service_id in service_ids:
            self.starting.pop(service_id, None)
            if (service := self._services.get(service_id)) is None:
                self._balances.pop(service_id, None)
            else:
                peers = self._members.get(service_id, {}).values()
                self._balances[service_id] = balance.wanted([service], peers, self.viewpoint.node_id)
                if starting := balance.starting_backends(service, peers):
                    self.starting[service_id] = starting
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
