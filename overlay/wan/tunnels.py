"""Manages the tunnels between nodes on the event loop. links.py decides, and device.py configures WireGuard.

A node without peers needs no device, process or timer.
"""

import asyncio
import math
import socket
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

import structlog

from flota.overlay.addresses import version_of
from flota.overlay.desired.assignments import Model
from flota.overlay.desired.underlay import Underlay
from flota.overlay.errors import OverlayError
from flota.overlay.kernel.own_addresses import ELSEWHERE, source_toward
from flota.overlay.kernel.refused_changes import applying
from flota.overlay.kernel.threads import KernelThread
from flota.overlay.wan import handshakes, knocks
from flota.overlay.wan.device import WanDevice
from flota.overlay.wan.links import Links, wan_mtu
from flota.rpc.auth.identity import Identity
from flota.rpc.direct_way import answers_directly
from flota.specs.networks.node_addresses import node_address
from flota.specs.networks.node_reach import tunnel_address_of
from flota.v1.objects_pb2 import NodeReach

_log = structlog.get_logger("overlay")

# Seconds between an initiation and the step that it causes. Most handshakes end within them, and they limit the steps
# during a flood of initiations.
_HANDSHAKE_DELAY = 0.25


class Wan:
    """Keeps this node's tunnels to other nodes up to date. Owned and run by one Network.

    `ways_changed` is called when the networks must adapt to a changed `underlay`. `device_changed` is called when the
    device was created or removed.
    """

    def __init__(
        self,
        model: Model,
        underlay: Underlay,
        kernel: KernelThread,
        ways_changed: Callable[[], None],
        device_changed: Callable[[], None],
    ) -> None:
        self._device_changed = device_changed
        self._model = model
        self._underlay = underlay
        self._kernel = kernel
        self._ways_changed = ways_changed
        # Called when `reach` has changed and must be sent.
        self.reach_changed: Callable[[], None] = lambda: None
        self._links = Links()
        self._device: WanDevice | None = None
        self._unreached: list[str] = []
        self._knocked_at = -math.inf
        # The socket of handshakes.py, while the node has neighbours.
        self._listener: socket.socket | None = None
        self._has_warned = False
        # The last routing result: (node address, local address, `leads_to_managers`).
        self._routed = ("", "", False)
        self._wake = asyncio.Event()
        self._lock = asyncio.Lock()
        # Whether a device may exist. Initially true, because a previous worker may have left one.
        self._is_up = True

    async def start(self, run_directory: Path, implementation: str) -> None:
        """Load or generate the node's key, and check which tunnels of a previous worker are alive."""
        if implementation:
            self._device = await self._kernel.call(WanDevice, run_directory, implementation)
            with suppress(OverlayError, OSError):
                self._links.observe(await self._kernel.call(self._device.peers), time.monotonic())

    def reach(self, managers: Iterable[str]) -> NodeReach:
        """Return this node's reachability report for the managers, whose host:port addresses are in `managers`."""
        address = self._underlay.address
        local = source_toward(address) if self._underlay.is_translated else address
        hosts = [node_address(one.rpartition(":")[0].strip("[]")) for one in managers]
        sources = {source_toward(host or ELSEWHERE[version_of(address)]) for host in hosts}
        # Keep the last result while a link is briefly down and its routes are gone, because the node has not moved.
        if (local and any(sources)) or self._routed[0] != address:
            self._routed = address, local, bool(local) and local in sources
        _, local, leads_to_managers = self._routed
        return NodeReach(
            key=self._device.key if self._device is not None else None,
            local_address=local,
            translated=local != address,
            leads_to_managers=leads_to_managers,
            mtu=self._underlay.mtu,
            unreached=self._unreached,
        )

    def way_to(self, node_id: str, address: str) -> str:
        """Return the address at which this node reaches a node that advertises `address`."""
        return self._underlay.ways.get(node_id, address)

    async def transfer_way_to(self, identity: Identity, node_id: str, address: str, port: int) -> str:
        """Like `way_to`, but leaves the tunnel if a neighbour's port is open. Only for connections with mutual TLS."""
        way, own, peer = self.way_to(node_id, address), self._links.own, self._links.peers.get(node_id)
        if way == address or not (own and own.neighbour and peer and peer.neighbour):
            return way
        is_open = await asyncio.to_thread(answers_directly, identity.directory, node_id, peer.vtep, way, port)
        return peer.vtep if is_open else way

    def follow(self, node_id: str) -> None:
        """Apply the model's new node list. The underlay is updated at once, so no task starts with old settings."""
        self._links.follow(node_id, self._model.wan_nodes)
        self._update_underlay()
        self._wake.set()

    async def leave(self) -> None:
        """Remove the tunnels and renew the key after the node has left the cluster. Raises OverlayError, OSError."""
        await self._step()
        if self._device is not None:
            await self._kernel.call(self._device.renew_key)

    async def release(self) -> None:
        """Remove the device, unless this node is the relay. Called when the worker stops with no network in use."""
        own = self._links.own
        if self._device is not None and own is not None and not own.relay:
            with suppress(OverlayError, OSError):
                await self._kernel.call(self._device.remove)

    async def run(self) -> None:
        """Runs until cancelled."""
        try:
            while True:
                self._wake.clear()
                with applying("the tunnels between nodes") as attempt:
                    await self._step()
                if not self._links.has_neighbours:
                    self._stop_listening()
                # After a failed step, the listener may still be readable.
                await self._pause(self._links.pause(time.monotonic()), None if attempt.failed else self._listener)
        finally:
            self._stop_listening()

    async def _pause(self, seconds: float, listener: socket.socket | None) -> None:
        """Wait for the next step. An initiation ends the wait: it may be lost or refused, which only a step repairs."""
        loop = asyncio.get_running_loop()
        with suppress(TimeoutError), ExitStack() as stack:
            async with asyncio.timeout(seconds if self._links.peers else None):
                if listener is not None:

                    def wake_soon() -> None:
                        loop.remove_reader(listener)
                        stack.callback(loop.call_later(_HANDSHAKE_DELAY, self._wake.set).cancel)

                    loop.add_reader(listener, wake_soon)
                    stack.callback(loop.remove_reader, listener)
                await self._wake.wait()

    def _listen(self) -> None:
        """Blocking. Keeps the socket itself, so that a cancelled caller cannot lose it."""
        try:
            self._listener = self._listener or handshakes.listen()
            handshakes.require_rules()
        except (OverlayError, OSError) as error:
            # The tunnels also work without it, so the node has no problem. `flota doctor` names missing modules.
            if not self._has_warned:
                _log.warning("cannot watch the tunnels' handshakes", reason=str(error))
            self._has_warned = True

    def _stop_listening(self) -> None:
        if self._listener is not None:
            self._listener.close()
        self._listener, self._knocked_at = None, -math.inf

    async def _step(self) -> None:
        # Until a manager has sent assignments, the tunnels from before a restart stay.
        if self._device is None or not self._model.complete:
            return
        async with self._lock:
            if self._links.own is not None and self._links.peers:
                self._is_up = True
                await self._sync_device(self._device, self._links.own.id, version_of(self._links.own.vtep))
            elif self._is_up:
                await self._kernel.call(self._device.remove)
                # The rules are gone too. If neighbours have returned meanwhile, the next step must create them.
                self._stop_listening()
                self._links.observe({}, time.monotonic())
                self._is_up = False
                self._device_changed()
        self._update_underlay()
        if (unreached := self._links.unreached(time.monotonic())) != self._unreached:
            self._unreached = unreached
            self.reach_changed()

    async def _sync_device(self, device: WanDevice, node_id: str, version: int) -> None:
        if await self._kernel.call(device.require, node_id, version, self._underlay.wan_mtu, list(self._links.peers)):
            self._device_changed()
        if time.monotonic() - self._knocked_at >= knocks.KNOCK_EVERY and (addresses := self._links.knocked()):
            self._knocked_at = time.monotonic()
            await self._kernel.call(self._listen)
            self._links.is_port_open = await self._kernel.call(knocks.was_knocked_at)
            await self._kernel.call(knocks.knock, addresses)
        seen = await self._kernel.call(device.peers)
        # After the peers, so that the bytes of an accepted initiation never appear in an earlier step than its caller.
        callers = handshakes.callers(self._listener, device.key.public_key) if self._listener else ()
        now = time.monotonic()
        self._links.observe(seen, now, callers)
        settings, gone = self._links.settings(seen, now)
        if settings or gone:
            await self._kernel.call(device.change, settings, gone)
        if probed := self._links.probed():
            await self._kernel.call(device.probe, probed)

    def _update_underlay(self) -> None:
        underlay, own = self._underlay, self._links.own
        ways = self._links.ways(time.monotonic())
        alias = own.vtep if own is not None and own.vtep == tunnel_address_of(own.id, version_of(own.vtep)) else ""
        now = ways, alias, wan_mtu(self._model.wan_nodes), own is not None and own.neighbour
        if now != (underlay.ways, underlay.alias, underlay.wan_mtu, underlay.is_neighbour):
            underlay.ways, underlay.alias, underlay.wan_mtu, underlay.is_neighbour = now
            self._ways_changed()
