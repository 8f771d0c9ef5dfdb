"""Manages the WireGuard tunnels, keys and peers of encrypted networks, on the event loop.

desired/tunnel_keys.py defines the keys, key_rotation.py decides when they change, and mesh.py configures the devices.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from flota.base.background import cancel, lasting
from flota.overlay.desired.assignments import Model
from flota.overlay.desired.tunnel_keys import LIFE, SETTLE, OwnKeys, newest
from flota.overlay.desired.underlay import Underlay
from flota.overlay.kernel.refused_changes import applying
from flota.overlay.kernel.threads import KernelThread
from flota.overlay.wireguard.key_rotation import Rotation
from flota.overlay.wireguard.mesh import Tunnels
from flota.specs.networks.network_options import is_encrypted
from flota.specs.networks.node_reach import is_private
from flota.v1.types_pb2 import TunnelKey


class Encryption:
    """Manages the tunnels and keys of encrypted networks. Owned by one Network.

    `key_life` and `key_settle` are in seconds (LIFE and SETTLE in tunnel_keys.py).
    """

    def __init__(self, model: Model, key_life: float = LIFE, key_settle: float = SETTLE) -> None:
        self._model = model
        self._key_times = (key_life, key_settle)
        # Results of the last check during a peer's key rotation: the peer keys that had a session, and whether any new
        # key still had no session.
        self._keys_with_session: frozenset[bytes] = frozenset()
        self._awaits_sessions = False
        # Whether tunnels may exist. Initially true, because a previous worker may have left some.
        self._is_used = True
        # The networks of tasks that are being attached, with one entry per task.
        self._coming: list[str] = []
        # The WireGuard implementation on this machine: "kernel", "wireguard-go", or "" for none.
        self.implementation = ""
        # Our public keys that managers distribute to other nodes.
        self._confirmed: frozenset[bytes] = frozenset()
        # Called when `public_keys` changed and must be sent.
        self.keys_changed: Callable[[], None] = lambda: None

    async def start(self, run_directory: Path, underlay: Underlay, kernel: KernelThread) -> Tunnels:
        """Load or generate the node's keys, and rotate them until `stop` is called."""
        self._kernel, self._underlay = kernel, underlay
        self._tunnels = await kernel.call(Tunnels, run_directory, underlay.home, underlay.address, underlay.mtu)
        self.implementation = await kernel.call(self._tunnels.implementation)
        life, settle = self._key_times
        self.rotation = Rotation(
            lambda: self._tunnels.keys,
            self._change_keys,
            lambda: kernel.call(self._tunnels.repair),
            self.newest_is_known,
            lambda: kernel.call(self._tunnels.is_next_port_taken),
            lambda: self._tunnels.is_up,
            life=life,
            settle=settle,
        )
        self._rotating = asyncio.create_task(lasting(self.rotation.run, "rotation of the overlay's keys"))
        return self._tunnels

    async def stop(self) -> None:
        """Stop the key rotation. The tunnels stay."""
        await cancel(self._rotating)

    @property
    def public_keys(self) -> list[TunnelKey]:
        """This node's public keys for other nodes; empty if the machine has no WireGuard."""
        return [key.to_message() for key in self._tunnels.keys.keys] if self.implementation else []

    @property
    def sending(self) -> int:
        """The generation of the key that is used for sending."""
        return self._tunnels.keys.sending

    def confirmed(self, keys: Iterable[TunnelKey]) -> None:
        """Record which of this node's keys the managers have stored."""
        self._confirmed = frozenset(key.public_key for key in keys)

    async def newest_is_known(self) -> bool:
        """Whether the managers and all nodes with a session have this node's newest key."""
        if self._tunnels.keys.newest.public not in self._confirmed:
            return False
        return await self._kernel.call(self._tunnels.newest_is_known)

    def is_encrypted(self, network_id: str) -> bool:
        """Whether a network is encrypted."""
        network = self._model.networks.get(network_id)
        return network is not None and is_encrypted(network.spec)

    @contextmanager
    def expecting(self, network_ids: Collection[str]) -> Iterator[None]:
        """Treat these networks as in use during the block. Removing a peer in mid-handshake would cost five seconds."""
        self._coming += network_ids
        try:
            yield
        finally:
            for network_id in network_ids:
                self._coming.remove(network_id)

    async def program(self, network_ids: Iterable[str]) -> None:
        """Ensure tunnels to all nodes that share an encrypted network among `network_ids`. Raises OverlayError."""
        encrypted = list(filter(self.is_encrypted, {*network_ids, *self._coming}))
        if not encrypted and not self._is_used:
            return
        self._is_used = bool(encrypted)
        nodes = {
            peer.vtep: peer
            for network_id in encrypted
            for peer in self._model.peers(network_id)
            if peer.vtep and peer.tunnel_keys
        }
        peers = {vtep: tuple(peer.tunnel_keys) for vtep, peer in nodes.items()}
        ways = self._underlay.ways
        hosts = {vtep: ways[peer.node_id] for vtep, peer in nodes.items() if self._needs_way(peer.node_id)}
        # Update this node's address first, because `program` uses it to skip the node's own entry.
        await self._kernel.call(self._tunnels.move, self._underlay.vtep, self._underlay.path_mtu)
        await self._kernel.call(self._tunnels.program, peers, hosts)
        replaced = [newest(keys) for keys in peers.values() if len(keys) > 1]
        if replaced:
            self._keys_with_session = frozenset(await self._kernel.call(self._tunnels.keys_with_session))
        self._awaits_sessions = any(
            key is not None and key.public_key not in self._keys_with_session for key in replaced
        )

    def _needs_way(self, node_id: str) -> bool:
        """Whether the encrypted tunnel to a node must run inside the WAN tunnel.

        Two public nodes connect directly, and so do two neighbours.
        """
        if node_id not in self._underlay.ways:
            return False
        node = self._model.wan_nodes[node_id]
        if node.neighbour and self._underlay.is_neighbour:
            return False
        is_public = not self._underlay.is_translated and not is_private(self._underlay.address)
        return not (is_public and node.local_address == node.vtep and not is_private(node.vtep))

    def keys_with_session(self, network_id: str) -> frozenset[bytes] | None:
        """Return the peer keys that are usable without a new handshake; None if the network is not encrypted."""
        return self._keys_with_session if self.is_encrypted(network_id) else None

    async def follow(self, dirty: set[str], in_use: Iterable[str]) -> set[str]:
        """Call `program` if a `dirty` network is encrypted. Returns the networks that need another attempt."""
        encrypted = set(filter(self.is_encrypted, dirty))
        if not encrypted:
            return set()
        with applying("the tunnels of encrypted networks") as attempt:
            await self.program(in_use)
        # Keys without a session yet need another check.
        return encrypted if attempt.failed or self._awaits_sessions else set()

    async def _change_keys(self, keys: OwnKeys) -> None:
        await self._kernel.call(self._tunnels.change, keys)
        self.keys_changed()
