"""Local networks: the predefined `bridge`, and user-created networks with the bridge, macvlan or ipvlan driver.

The overlay treats each like any other network, but without VXLAN. This module allocates their subnets and addresses,
and the overlay stores the addresses in use with the attached tasks. All code attaches containers through this module
instead of the overlay, because managers assign no addresses on local networks. A standalone container also gets its
addresses on swarm networks here (network_attachments.py).
"""

import asyncio
import copy
import ipaddress
import secrets
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Protocol

import structlog

from flota.base.background import to_the_end
from flota.overlay import NotAttached, Sandbox
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound
from flota.specs.ids import container_id
from flota.specs.networks.network_options import BRIDGE, HOST, NONE, PREDEFINED, SHARED
from flota.specs.networks.subnets import is_chosen
from flota.specs.task_states import task_name
from flota.v1.dispatcher_pb2 import AssignmentChange, LocalSubnets, NetworkPeer
from flota.v1.objects_pb2 import Network, Task
from flota.v1.specs_pb2 import NetworkSpec
from flota.v1.types_pb2 import NetworkAttachment
from flota.worker.standalone import addresses, subnets
from flota.worker.standalone.network_attachments import NetworkAttachments
from flota.worker.standalone.records import Records

_LONGEST_NAME = 255
_log = structlog.get_logger("containers")


class Overlay(Protocol):
    """The part of overlay.Network that this module uses."""

    def set_local(self, networks: list[Network]) -> None: ...
    def apply(self, changes: list[AssignmentChange], complete: bool) -> None: ...
    def attached(self) -> list[Task]: ...
    def name_of(self, network_id: str) -> str: ...
    async def attach(self, task: Task) -> Sandbox: ...
    async def change(self, task_id: str, networks: Sequence[NetworkAttachment]) -> None: ...
    async def close(self, task_id: str) -> None: ...
    async def detach(self, task_id: str) -> None: ...


# Called with a standalone container's ID, the action (connect or disconnect), and the network.
type OnEvent = Callable[[str, str, Network], None]


class Bridges:
    """The local networks. Call `start` before the overlay adopts existing containers, and `restore` afterwards."""

    def __init__(
        self,
        directory: Path,
        overlay: Overlay,
        places: NetworkAttachments,
        avoided: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """`directory` stores the networks. `avoided` returns ranges that subnets must not overlap. Raises OSError."""
        self._avoided = avoided
        self._records = Records(directory, Network)
        # The subnets that the managers offer for local networks. They are stored, because containers also start while
        # no manager is reachable.
        self._offers = Records(directory.with_name("local-subnets"), LocalSubnets)
        self._offered = next(self._offers.all(), LocalSubnets())
        self._overlay = overlay
        self._swarm = places
        self._networks: dict[str, Network] = {}
        # Held while a network's record is written, so that the checks before the write still hold after it.
        self._networks_lock = asyncio.Lock()
        # Task ID → the attachments that this module allocated or obtained from the managers.
        self._attachments: dict[str, list[NetworkAttachment]] = {}
        # Task ID → name, for tasks that have a network namespace. The locks serialize the changes of each task.
        self._attached: dict[str, str] = {}
        self._locks: dict[str, asyncio.Lock] = {}
        self.on_event: OnEvent = lambda task_id, action, network: None

    def start(self) -> None:
        """Load the stored networks."""
        own = Network(id=BRIDGE, ipam=[subnets.PREDEFINED], local=True)
        own.spec.annotations.name = own.spec.driver.name = BRIDGE
        self._networks = {own.id: own} | {network.id: network for network in self._records.all()}
        for network in self._networks.values():
            # Older releases did not store this field.
            network.local = True
        self._overlay.set_local(list(self._networks.values()))

    async def restore(self) -> None:
        """Restore which container has which address."""
        for task in self._overlay.attached():
            given = [one for one in task.networks if not task.service_id or one.network_id in self._networks]
            self._attachments[task.id] = given
            self._attached[task.id] = task_name(task)
            self._add_names(task, given)
            if not task.service_id:
                self._swarm.hold(task.id, [one.network_id for one in given])
        await self._keep_bridge_clear()

    async def offer(self, offered: LocalSubnets) -> None:
        """Set the subnets that the managers offer for local networks. An empty list means no offer, and is ignored."""
        if not offered.subnets or offered == self._offered:
            return
        self._offered = offered
        try:
            async with self._networks_lock:
                await to_the_end(self._keep_bridge_clear())
            await self._offers.save("offered", offered)
        except OSError as error:
            _log.warning("cannot store the subnets for networks of this node", reason=str(error))

    async def _keep_bridge_clear(self) -> None:
        """Renumber the network `bridge` if its subnet collides and no container uses it. Raises OSError."""
        if self._is_bridge_used():
            return
        bridge = self._networks[BRIDGE]
        config = subnets.for_predefined(bridge.ipam[0], self._subnets(), self._avoided(), self._offered.subnets)
        if config != bridge.ipam[0]:
            moved = Network(id=BRIDGE, spec=bridge.spec, ipam=[config], local=True, renumbering=bridge.renumbering + 1)
            await self._records.save(BRIDGE, moved)
            self._networks[BRIDGE] = moved
            self._overlay.set_local(list(self._networks.values()))

    def _is_bridge_used(self) -> bool:
        return any(one.network_id == BRIDGE for given in self._attachments.values() for one in given)

    def _subnets(self) -> list[str]:
        return [config.subnet for one in self._networks.values() for config in one.ipam]

    # Queries and network management.

    def all(self) -> list[Network]:
        """Return all local networks."""
        return list(self._networks.values())

    def misplaced(self) -> list[str]:
        """Return the IDs of the networks whose automatically chosen subnet the managers do not offer."""
        offered = self._offered.subnets
        return [one.id for one in self.all() if offered and is_chosen(one) and one.ipam[0].subnet not in offered]

    def held(self) -> list[str]:
        """Return the automatically chosen IPv4 subnets that this node cannot give up to a swarm network."""
        # Omit Docker's default subnet. Otherwise the node's description would change whenever `bridge` gets its first
        # container or loses its last.
        is_stuck = self._networks[BRIDGE].ipam[0] != subnets.PREDEFINED and self._is_bridge_used()
        staying = (one for one in self.all() if (is_stuck or one.id != BRIDGE) and is_chosen(one))
        return sorted(one.ipam[0].subnet for one in staying)

    def attachments(self, task_id: str) -> list[NetworkAttachment]:
        """Return the task's network attachments that this module tracks."""
        return self._attachments.get(task_id, [])

    def is_attached(self, task_id: str) -> bool:
        """Whether the task has a network namespace."""
        return task_id in self._attached

    def is_local(self, network_id: str) -> bool:
        """Whether a network is local to this node."""
        return network_id in self._networks

    def name_of(self, network_id: str) -> str:
        """The name of a network of this node or the swarm; empty if it is not known (yet)."""
        known = self._networks.get(network_id)
        if known is not None:
            return known.spec.annotations.name
        return network_id if network_id in PREDEFINED else self._overlay.name_of(network_id)

    async def create(self, spec: NetworkSpec) -> Network:
        """Create a local network. Raises AlreadyExists, InvalidArgument, ResourceExhausted, OSError."""
        async with self._networks_lock:
            name = spec.annotations.name
            if not name.strip():
                raise InvalidArgument(f"invalid name {name!r}: a network has to have one")
            if len(name) > _LONGEST_NAME:
                raise InvalidArgument.of("name", name, f"at most {_LONGEST_NAME} characters are allowed")
            if name in self._names():
                raise AlreadyExists(f"network with name {name} already exists")
            made = Network(id=secrets.token_hex(32), spec=spec, local=True)
            made.meta.created_at.GetCurrentTime()
            made.ipam.extend(subnets.choose(spec, self._subnets(), self._avoided(), self._offered.subnets))
            await self._records.save(made.id, made)
            self._networks[made.id] = made
            self._overlay.set_local(list(self._networks.values()))
            return made

    def _names(self) -> set[str]:
        """Return the names of the local networks, and of the swarm's networks that a container here is on."""
        attached = {each.network_id for task in self._overlay.attached() for each in task.networks}
        local = (network.spec.annotations.name for network in self._networks.values())
        return {*PREDEFINED, *local, *map(self._overlay.name_of, attached)}

    async def remove(self, network_id: str) -> None:
        """Raises NotFound, FailedPrecondition, OSError."""
        async with self._networks_lock:
            network = self._networks.get(network_id)
            if network is None:
                raise NotFound(f"network {network_id} not found")
            name = network.spec.annotations.name
            if network_id in PREDEFINED:
                raise FailedPrecondition(f"{name} is a pre-defined network and cannot be removed")
            users = [
                task_id
                for task_id, given in self._attachments.items()
                if any(one.network_id == network_id for one in given)
            ]
            if users:
                named = ", ".join(f'name:"{self._attached.get(user, user)}" id:"{user[:12]}"' for user in users)
                raise FailedPrecondition(
                    f"error while removing network: network {name} id {network_id} has active endpoints ({named})"
                )
            await self._records.delete(network_id)
            del self._networks[network_id]
            self._overlay.set_local(list(self._networks.values()))

    # Containers on the networks.

    async def attach(self, task: Task) -> Sandbox:
        """Allocate any missing addresses, and attach the task through the overlay. Raises OverlayError, FlotaError."""
        for wanted in task.networks:
            if wanted.network_id.startswith(SHARED):
                return await self._join(wanted.network_id.removeprefix(SHARED))
        placed = copy.deepcopy(task)
        del placed.networks[:]
        given = self._attachments.setdefault(task.id, [])
        try:
            for wanted in task.networks:
                if wanted.network_id == NONE:
                    continue
                placed.networks.append(await self._allocate(task, wanted, given))
            if not task.service_id:
                placed.networks.sort(key=self._precedence)
            sandbox = await self._overlay.attach(placed)
        except BaseException:
            self._attachments.pop(task.id, None)
            self._swarm.leave(task.id)
            raise
        self._attached[task.id] = task_name(task)
        self._add_names(task, given)
        self._swarm.use(task.id)
        if not task.service_id:
            self._report(task.id, "connect", given)
        return sandbox

    async def _join(self, other: str) -> Sandbox:
        """Return another container's sandbox, without its published ports. Raises FailedPrecondition."""
        if other not in self._attached:
            raise FailedPrecondition(f"cannot join network namespace of a non running container: {container_id(other)}")
        on_host = Task(id=other, networks=[NetworkAttachment(network_id=HOST)])
        existing = next((task for task in self._overlay.attached() if task.id == other), on_host)
        return replace(await self._overlay.attach(existing), ports=())

    async def connect(self, task: Task, wanted: NetworkAttachment) -> NetworkAttachment:
        """Connect a running standalone container to another network, and return the attachment.

        Raises NotAttached (it has no namespace), OverlayError or FlotaError, in which case nothing has changed.
        """
        given = self._attachments.get(task.id)
        if given is None or task.id not in self._attached:
            raise NotAttached(task.id)
        placed = await self._allocate(task, wanted, given)
        try:
            async with self._lock(task.id):
                self._require_attached(task.id, given)
                await self._overlay.change(task.id, sorted(given, key=self._precedence))
                self._add_names(task, [placed])
        except BaseException:
            given.remove(placed)
            self._swarm.leave(task.id, placed.network_id)
            raise
        self._swarm.use(task.id)
        self._report(task.id, "connect", [placed])
        return placed

    async def disconnect(self, task: Task, network_id: str) -> None:
        """Disconnect a standalone container from a network: remove its DNS names and interface, and free its address.

        Raises NotAttached (it is not on that network) or OverlayError, in which case nothing has changed.
        """
        given = self._attachments.get(task.id, [])
        place = next((one for one in given if one.network_id == network_id), None)
        if place is None or task.id not in self._attached:
            raise NotAttached(task.id)
        kept = [one for one in given if one is not place]
        try:
            if network_id in self._networks:
                self._remove_names(task.id, [place])
            else:
                await self._swarm.withdraw(task.id, network_id)
            async with self._lock(task.id):
                self._require_attached(task.id, given)
                await self._overlay.change(task.id, sorted(kept, key=self._precedence))
                given.remove(place)
        except BaseException:
            if self._attachments.get(task.id) is given:
                self._add_names(task, [place])
                self._swarm.use(task.id)
            raise
        self._swarm.leave(task.id, network_id)
        self._report(task.id, "disconnect", [place])

    def _require_attached(self, task_id: str, given: list[NetworkAttachment]) -> None:
        """Raise NotAttached if the task has been detached since `given` was looked up, even if it was reattached."""
        if self._attachments.get(task_id) is not given or task_id not in self._attached:
            raise NotAttached(task_id)

    def _precedence(self, place: NetworkAttachment) -> tuple[int, str]:
        """Return the sort key that orders a container's networks for default routes and DNS, as in Docker."""
        return -place.gateway_priority, self.name_of(place.network_id)

    def _lock(self, task_id: str) -> asyncio.Lock:
        return self._locks.setdefault(task_id, asyncio.Lock())

    async def _allocate(
        self, task: Task, wanted: NetworkAttachment, given: list[NetworkAttachment]
    ) -> NetworkAttachment:
        """Return the task's attachment to one network, allocated locally or by the managers."""
        is_local = wanted.network_id in self._networks
        if wanted.network_id == HOST or (task.service_id and not is_local):
            return wanted
        known = next((one for one in given if one.network_id == wanted.network_id), None)
        if known is None:
            known = NetworkAttachment()
            if is_local:
                known.CopyFrom(await self._allocate_local(wanted))
            else:
                known.CopyFrom(await self._swarm.take(task.id, task_name(task), wanted))
            known.gateway_priority, known.target = wanted.gateway_priority, wanted.network_id
            known.links[:] = wanted.links
            given.append(known)
        return known

    def rename(self, task: Task) -> None:
        """Update the task's DNS name on local networks. On swarm networks, the name changes at its next start."""
        name = task_name(task)
        if self._attached.get(task.id, name) != name:
            self._attached[task.id] = name
            self._add_names(task, self._attachments.get(task.id, []))

    async def close(self, task_id: str) -> None:
        """Forward the call to the overlay."""
        await self._overlay.close(task_id)

    async def detach(self, task_id: str) -> None:
        """Detach the task from all networks, and release its names and addresses. Raises OverlayError."""
        async with self._lock(task_id):
            given = self._attachments.get(task_id, [])
            self._remove_names(task_id, given)
            await self._overlay.detach(task_id)
            self._attachments.pop(task_id, None)
            self._attached.pop(task_id, None)
            self._swarm.leave(task_id)
        self._locks.pop(task_id, None)
        self._report(task_id, "disconnect", given)

    def _remove_names(self, task_id: str, given: Iterable[NetworkAttachment]) -> None:
        """Remove the task's DNS names from the local networks in `given`."""
        peers = (
            NetworkPeer(network_id=one.network_id, task_id=task_id) for one in given if one.network_id in self._networks
        )
        self._overlay.apply([AssignmentChange(action=_REMOVE, peer=peer) for peer in peers], complete=False)

    def _report(self, task_id: str, action: str, given: Iterable[NetworkAttachment]) -> None:
        for one in given:
            network = Network(id=one.network_id)
            network.spec.annotations.name = self.name_of(one.network_id) or one.target
            known = self._networks.get(one.network_id)
            network.spec.driver.name = known.spec.driver.name if known is not None else "overlay"
            self.on_event(task_id, action, network)

    async def _allocate_local(self, wanted: NetworkAttachment) -> NetworkAttachment:
        """Choose free addresses. The caller records them before its next `await`. Raises NotFound."""
        async with self._networks_lock:
            if wanted.network_id == BRIDGE:
                await to_the_end(self._keep_bridge_clear())
        network = self._networks.get(wanted.network_id)
        if network is None:
            raise NotFound(f"network {wanted.network_id} not found")
        existing = (one for given in self._attachments.values() for one in given if one.network_id == network.id)
        taken = {address.ip for one in existing for address in map(ipaddress.ip_interface, one.addresses)}
        placed = NetworkAttachment(network_id=network.id, aliases=wanted.aliases)
        placed.addresses.extend(addresses.choose(network, wanted.addresses, taken))
        return placed

    def _add_names(self, task: Task, given: list[NetworkAttachment]) -> None:
        """Add the task's DNS names to the local networks in `given`."""
        peers = (
            NetworkPeer(
                network_id=one.network_id,
                task_id=task.id,
                task_name=task_name(task),
                service_id=task.service_id,
                service_name=task.service_annotations.name if task.service_id else "",
                slot=task.slot,
                aliases=one.aliases,
                addresses=one.addresses,
                ready=True,
                hostname=task.spec.container.hostname,
            )
            for one in given
            if one.network_id in self._networks
        )
        self._overlay.apply([AssignmentChange(action=_UPDATE, peer=peer) for peer in peers], complete=False)


_UPDATE, _REMOVE = AssignmentChange.ACTION_UPDATE, AssignmentChange.ACTION_REMOVE
