"""Stable addresses, which belong to a service's slot rather than to the task in it (moby#24170).

A service requests them per network. With the attachment option `stable-address`, each slot keeps its first address.
With a fixed address (one replica only), the slot keeps that address. The addresses are stored in the service
(`slot_addresses`), so they survive task replacement, scaling down and leader changes. They are released when the
service is removed or stops requesting them, or when the network is renumbered. Two tasks must not have the same
address, so a task waits until its predecessor has terminated or the predecessor's node is down.
"""

from collections.abc import Iterable, Iterator

from flota.manager.ipam.networks import Networks
from flota.manager.store import ReadTables, tasks_of
from flota.specs.networks.network_options import keeps_address
from flota.specs.services.replicas import replicas_of
from flota.specs.task_states import REPLICAS, is_terminal
from flota.v1.objects_pb2 import Service, SlotAddresses, Task
from flota.v1.types_pb2 import NetworkAttachmentConfig, NodeState

# (slot, network)
type Place = tuple[int, str]


class KeptAddresses:
    """The stable addresses of all services, in memory. They are allocated from `networks`."""

    def __init__(self, tables: ReadTables, networks: Networks) -> None:
        self._tables = tables
        self._networks = networks
        self._services: dict[str, dict[Place, list[str]]] = {}

    def restore(self, service: Service) -> None:
        """Register the slot addresses of a stored service."""
        kept = {(one.slot, one.network_id): list(one.addresses) for one in service.slot_addresses}
        for (_, network_id), addresses in kept.items():
            self._networks.take(network_id, addresses)
        self._services[service.id] = kept

    def is_current(self, service: Service) -> bool:
        """Whether the service has exactly the slot addresses that its spec requests."""
        has = {(one.slot, one.network_id): list(one.addresses) for one in service.slot_addresses}
        return not self._missing(service, has) and not self._surplus(service, has)

    def allocate(self, service: Service) -> list[SlotAddresses]:
        """Allocate and return the service's slot addresses. Raises Exhausted, Taken. Nothing changes on an error."""
        kept = dict(self._services.get(service.id, {}))
        given: list[tuple[str, list[str]]] = []
        surplus = {place: kept.pop(place) for place in self._surplus(service, kept)}
        try:
            for (slot, network_id), asked in self._missing(service, kept).items():
                addresses = self._networks.give(network_id, asked)
                given.append((network_id, addresses))
                kept[slot, network_id] = addresses
        except Exception:
            for network_id, addresses in given:
                self._networks.take_back(network_id, addresses)
            raise
        for (_, network_id), addresses in surplus.items():
            self._release(service.id, network_id, addresses)
        self._services[service.id] = kept
        return [
            SlotAddresses(slot=slot, network_id=network_id, addresses=addresses)
            for (slot, network_id), addresses in sorted(kept.items())
        ]

    def release(self, service_id: str) -> None:
        """Release the slot addresses of a removed service."""
        for (_, network_id), addresses in self._services.pop(service_id, {}).items():
            self._release(service_id, network_id, addresses)

    def of(self, task: Task, network_id: str) -> list[str] | None:
        """The addresses of a task's slot; None if it has none."""
        return self._services.get(task.service_id, {}).get((task.slot, network_id))

    def holder(self, task: Task) -> Task | None:
        """Return another task that still uses an address of this task's slot. Tasks on down or removed nodes are
        ignored.
        """
        kept = self._services.get(task.service_id)
        if not kept:
            return None
        for other in self._tables.tasks.by("slot", (task.service_id, task.slot or task.node_id)):
            if other.id == task.id or is_terminal(other):
                continue
            if not self._is_lost(other) and any(
                set(one.addresses) & set(kept.get((task.slot, one.network_id), ())) for one in other.networks
            ):
                return other
        return None

    def _is_lost(self, task: Task) -> bool:
        node = self._tables.nodes.get(task.node_id)
        return bool(task.node_id) and (node is None or node.status.state == NodeState.NODE_STATE_DOWN)

    def _release(self, service_id: str, network_id: str, addresses: list[str]) -> None:
        """Release the addresses that no task uses. The others are released with their tasks (see `own`)."""
        used = {
            address
            for task in self._tables.tasks.by("service", service_id)
            if not is_terminal(task)
            for one in task.networks
            if one.network_id == network_id
            for address in one.addresses
        }
        self._networks.take_back(network_id, [address for address in addresses if address not in used])

    def own(self, task: Task) -> list[tuple[str, list[str]]]:
        """Return the task's addresses that do not belong to its slot, by network."""
        kept = self._services.get(task.service_id, {})
        return [
            (one.network_id, list(one.addresses))
            for one in task.networks
            if kept.get((task.slot, one.network_id)) != list(one.addresses)
        ]

    def _missing(self, service: Service, has: dict[Place, list[str]]) -> dict[Place, list[str]]:
        """Return the (slot, network) pairs that lack addresses, each with the fixed addresses that the
        spec requests.
        """
        keeping = list(_keeping(service))
        if not keeping:
            return {}
        slots = {*range(1, replicas_of(service) + 1), *self._slots_in_use(service)}
        return {
            (slot, attachment.target): list(attachment.addresses)
            for attachment in keeping
            for slot in sorted(slots)
            if (slot, attachment.target) not in has
        }

    def _surplus(self, service: Service, has: dict[Place, list[str]]) -> list[Place]:
        """Return the (slot, network) pairs whose addresses are no longer requested, or lie in a retired subnet."""
        asked = {attachment.target: _bare(attachment.addresses) for attachment in _keeping(service)}
        return [
            (slot, network_id)
            for (slot, network_id), addresses in has.items()
            if network_id not in asked
            or not asked[network_id] <= _bare(addresses)
            or any(self._networks.is_retired(network_id, address) for address in addresses)
        ]

    def _slots_in_use(self, service: Service) -> Iterator[int]:
        return (task.slot for task in tasks_of(self._tables, service.id, REPLICAS) if task.slot)


def _keeping(service: Service) -> Iterable[NetworkAttachmentConfig]:
    return (attachment for attachment in service.spec.task.networks if keeps_address(attachment))


def _bare(addresses: Iterable[str]) -> set[str]:
    return {address.partition("/")[0] for address in addresses}
