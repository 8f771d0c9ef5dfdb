"""Tracks the machine's addresses while the daemon runs, for example after a new DHCP lease.

The kernel reports added and removed addresses (rtnetlink(7)). When one of the node's addresses is gone and its
replacement is known (addresses.followed), the daemon updates the node record, reconfigures the worker in place and
restarts the manager. Containers are not touched.
"""

import asyncio
import copy
import ipaddress
import socket
import struct
import time

import structlog

from flota.base.background import wait_at_most
from flota.node import addresses, clone
from flota.node.node import Move, Node
from flota.node.process import ChildFailed
from flota.specs.messages.command_lines import shell_words
from flota.specs.networks.node_addresses import ORIGINAL_WITHIN
from flota.specs.networks.node_reach import is_hidden
from flota.v1.local_pb2 import InfoResponse
from flota.v1.process_pb2 import NodeRecord

_log = structlog.get_logger("node")
# Netlink: _GROUPS is RTMGRP_IPV4_IFADDR | RTMGRP_IPV6_IFADDR, and _DELETED is RTM_DELADDR. _HEADER unpacks a message's
# length and type.
_GROUPS, _DELETED, _HEADER = 0x10 | 0x100, 21, struct.Struct("=IH")
# Seconds to wait for a DHCP client to replace an address, or to restore the same one.
_SETTLE = 0.2
# Poll intervals in seconds, used when the kernel reports no change. _WHILE_MISSING applies while an address is missing,
# and _AFTER_MOVE after a recent address change. _OTHERWISE is the default, and detects changed DNS records and routes.
_WHILE_MISSING, _AFTER_MOVE, _OTHERWISE = 2.0, 5.0, 30.0


class AddressWatch:
    """Watches the machine's addresses, and applies changes to the node."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._changed = asyncio.Event()
        self._is_missing = False
        # The machine's local address, if it is behind a NAT and no interface has the advertised address.
        self._private = ""

    async def run(self) -> None:
        """Run until cancelled."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.NETLINK_ROUTE) as kernel:
            kernel.bind((0, _GROUPS))
            loop.add_reader(kernel, self._read, kernel)
            try:
                # Poll immediately, to detect changes since the daemon started.
                self._changed.set()
                while True:
                    pause = _WHILE_MISSING if self._is_missing else _AFTER_MOVE if self._move() else _OTHERWISE
                    await wait_at_most(pause, self._changed.wait())
                    await asyncio.sleep(_SETTLE)
                    self._changed.clear()
                    await self._poll()
            finally:
                loop.remove_reader(kernel)

    def _read(self, kernel: socket.socket) -> None:
        """Trigger a poll if a netlink message concerns the node. Most concern floating addresses or containers."""
        try:
            message = kernel.recv(1 << 16)
        except BlockingIOError:
            return
        except OSError:
            # Messages were lost.
            self._changed.set()
            return
        record = self._node.record
        if record is None:
            return
        if _HEADER.unpack_from(message)[1] == _DELETED:
            watched = {*addresses.hosts(record), self._private}
        else:
            watched = {*addresses.hosts(move.former)} if (move := self._move()) else set()
        watched -= {"", "0.0.0.0", "::"}
        if self._is_missing or any(ipaddress.ip_address(one).packed in message for one in watched):
            self._changed.set()

    def _move(self) -> Move | None:
        """Return the last address change, if it is recent enough to be reverted."""
        move = self._node.move
        return move if move is not None and time.monotonic() < move.began + ORIGINAL_WITHIN else None

    async def _poll(self) -> None:
        node = self._node
        if node.record is None:
            self._is_missing = False
            return
        # Do not hold the lock here, because DNS lookups may take seconds.
        before, after = NodeRecord(), NodeRecord()
        before.CopyFrom(node.record)
        after.CopyFrom(before)
        move = self._move()
        is_back = move is not None and await addresses.returned(after, move.former, addresses.machine_interfaces)
        changed = await addresses.followed(after, addresses.machine_interfaces, node.other_managers())
        listened_on = node.listen_address()
        node.missing_addresses = await addresses.missing(after, addresses.machine_interfaces)
        must_rebind = node.record == before and node.listen_address() != listened_on
        private = await self._private_address(after)
        self._is_missing = bool(node.missing_addresses) or private is None
        # The worker listens on the private address, so a change must be applied.
        has_other_private = bool(private and self._private) and private != self._private
        if is_back or changed or has_other_private or must_rebind:
            async with node.lock:
                if node.record != before:
                    self._changed.set()
                    return
                await take_addresses(node, after, restart_manager=must_rebind)
                if changed and node.record is not None:
                    node.move = Move(before, at_start=False)
        elif move is not None and move.at_start:
            await self._yield_to_original(move, before)
        self._private = self._private if private is None else private

    async def _yield_to_original(self, move: Move, record: NodeRecord) -> None:
        node = self._node
        if reason := await clone.returned_original(node.identity, move.former, record):
            async with node.lock:
                if node.move is move and node.record is not None:
                    # Restore the record as it was on the cloned disk, so that `swarm join` probes the original
                    # machine's address again.
                    node.record.CopyFrom(move.former)
                    await node.become_clone(reason)

    async def _private_address(self, record: NodeRecord) -> str | None:
        """Return the machine's private address behind a NAT: "" without a NAT, None while the address is missing."""
        if record.data_path_interface:
            return ""
        if self._private and await addresses.interface_with(self._private, addresses.machine_interfaces):
            return self._private
        return await addresses.own_toward(self._node.other_managers()) or (None if self._private else "")


async def take_addresses(node: Node, record: NodeRecord, restart_manager: bool = False) -> None:
    """Use the addresses of `record` from now on. The caller holds the node's lock."""
    assert node.record is not None
    before = copy.deepcopy(node.record)
    moved = before.listen_address != record.listen_address or before.advertise_address != record.advertise_address
    moved |= before.advertise_name != record.advertise_name
    if record is not node.record:
        node.record.CopyFrom(record)
    node.note_move(before)
    if addresses.hosts(record) != addresses.hosts(before):
        node.move = None
    node.missing_addresses = await addresses.missing(record, addresses.machine_interfaces)
    try:
        await node.save_record()
    except OSError as error:
        _log.warning("cannot store the new addresses", reason=str(error))
    # Update the worker first: the overlay does not depend on the manager, which may take seconds to stop.
    await node.worker.until_tried()
    if node.worker.running:
        try:
            await node.worker.reconfigure(node.worker_config)
        except ChildFailed as error:
            _log.warning("restarting the worker", reason=str(error))
    if moved:
        node.begin(node.gateway.names_changed())
    if not (node.is_manager and (moved or restart_manager)):
        return
    # Stop the local manager before probing the old address. Any manager that still answers with this node's id is then
    # on a different machine, which means that this machine is a clone.
    await node.manager.stop()
    if reason := await clone.original_manager(node.identity, before):
        node.record.CopyFrom(before)
        await node.become_clone(reason)
    else:
        await node.manager.ensure_running(node.manager_config)


def faults(node: Node) -> list[InfoResponse.AddressFault]:
    """Return the address problems that prevent other nodes from reaching this one."""
    record, session = node.record, node.session
    if record is None or node.identity is None or node.operation:
        return []
    manager = next(iter(node.other_managers()), "ADDRESS")
    found = [
        InfoResponse.AddressFault(
            cause=f"this node's address {host} is gone from {interface}, and it is not clear which one replaces it",
            remedy=f"put it back, or name the new one: flota swarm join {shell_words(flag, 'ADDRESS', manager)}",
        )
        for host, (flag, interface) in node.missing_addresses.items()
    ]
    # Behind a NAT, managers may omit the node's private address, because another site can use the same one.
    if found or session is None or session.node.id != node.identity.node_id or is_hidden(session.node):
        return found
    known = session.node.description.data_path_address or session.node.status.address
    if known != record.data_path_address and not _is_loopback(record.data_path_address):
        found.append(
            InfoResponse.AddressFault(
                cause=f"the managers know this node at {known}, but its address is {record.data_path_address}",
                remedy="does another node have that address? If not, tell this node where the managers are: "
                f"flota swarm join {shell_words(manager)}",
            )
        )
    return found


def _is_loopback(host: str) -> bool:
    return ipaddress.ip_address(host).is_loopback
