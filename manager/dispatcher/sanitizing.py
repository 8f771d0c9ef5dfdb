"""Sanitizes the nodes' reports about themselves and their tasks before they are stored and passed on. Pure.

A node is trusted for facts that only it can know. Texts and lists are truncated to limits, and each address and key may
belong to only one node, so that no node's report can harm the others.
"""

import copy
import math
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from flota.base.conditions import limited
from flota.manager.store.tables import Reader
from flota.specs.messages.plain_text import plain
from flota.specs.networks.address_ranges import MAX_RANGES, parsed
from flota.specs.networks.network_devices import MAX_DEVICES
from flota.specs.networks.node_addresses import MAX_KEYS, is_tunnel_key, node_address
from flota.specs.networks.node_ports import MAX_BYPASSED_RANGES, MAX_LISTENERS
from flota.specs.networks.node_reach import MAX_UNREACHED, is_private
from flota.specs.rollout.lifecycle import is_down
from flota.v1.objects_pb2 import Node, NodeDescription, NodeReach
from flota.v1.types_pb2 import Volume

MAX_TEXT = 4096
LARGEST_BYTES = 64 << 10
_MAX_PROXY_FAULTS = 5
MAX_ENTRIES = 10_000
MAX_SUBNETS = 100
LARGEST_DESCRIPTION = 256 << 10
_SMALLEST_MTU = 1000
_WIREGUARD = ("", "kernel", "wireguard-go")
_FLOATS = (FieldDescriptor.TYPE_DOUBLE, FieldDescriptor.TYPE_FLOAT)
# The range of protobuf timestamps in seconds: the years 1 to 9999.
_FIRST, _LAST = -62135596800, 253402300799


def bound(message: Message) -> None:
    """Truncate or clear, in place and recursively, every field of the message that exceeds the limits above."""
    for field, value in message.ListFields():
        if field.is_repeated:
            if field.message_type is not None and field.message_type.GetOptions().map_entry:
                _bound_map(value)
                continue
            del value[MAX_ENTRIES:]
            if field.message_type is not None:
                for one in value:
                    bound(one)
            elif field.type == FieldDescriptor.TYPE_STRING:
                value[:] = map(_text, value)
        elif isinstance(value, Timestamp):
            if not (_FIRST <= value.seconds <= _LAST and 0 <= value.nanos < 10**9):
                message.ClearField(field.name)
        elif field.message_type is not None:
            bound(value)
        elif field.type == FieldDescriptor.TYPE_STRING:
            if (text := _text(value)) != value:
                setattr(message, field.name, text)
        elif (field.type == FieldDescriptor.TYPE_BYTES and len(value) > LARGEST_BYTES) or (
            field.type in _FLOATS and not (math.isfinite(value) and value >= 0)
        ):
            message.ClearField(field.name)


def described(reported: NodeDescription) -> NodeDescription:
    """Return a sanitized copy of a node's description."""
    result = copy.deepcopy(reported)
    bound(result)
    result.data_path_address = node_address(result.data_path_address)
    keys = [key for key in result.tunnel_keys if is_tunnel_key(key)][-MAX_KEYS:]
    del result.tunnel_keys[:]
    result.tunnel_keys.extend(keys)
    conditions = limited(result.conditions)
    del result.conditions[:]
    result.conditions.extend(conditions)
    if result.HasField("reach"):
        _limit_reach(result.reach)
    del result.subnets[MAX_SUBNETS:], result.listeners[MAX_LISTENERS:], result.bypassed_ports[MAX_BYPASSED_RANGES:]
    del result.closed_ports[MAX_BYPASSED_RANGES:]
    result.address_ranges[:] = map(str, parsed(result.address_ranges[:MAX_RANGES]))
    result.bridge_subnets[:] = map(str, parsed(result.bridge_subnets[:MAX_SUBNETS]))
    if len(result.network_devices) > MAX_DEVICES:
        # Drop the whole list. A truncated one would keep tasks away from a node that has their device.
        del result.network_devices[:]
    if result.wireguard not in _WIREGUARD:
        result.wireguard = ""
    if result.ByteSize() > LARGEST_DESCRIPTION:
        _shorten(result)
    return result


def _limit_reach(reach: NodeReach) -> None:
    reach.local_address = node_address(reach.local_address)
    if not is_tunnel_key(reach.key):
        reach.ClearField("key")
    # The smallest MTU of any node becomes the MTU of every network, so enforce a minimum.
    reach.mtu = max(reach.mtu, _SMALLEST_MTU)
    del reach.unreached[MAX_UNREACHED:]


class Owners:
    """Tracks which node owns each address and key in one transaction. `nodes` is the state before the transaction."""

    def __init__(self, nodes: Reader[Node]) -> None:
        self._nodes = nodes
        self._addresses: dict[str, str] = {}
        self._keys: dict[bytes, str] = {}

    def settle(self, node_id: str, seen: str, description: NodeDescription) -> tuple[str, ...]:
        """Remove other nodes' addresses and keys from the description, and return the names of the refused fields.

        `seen` is the address that the node really connects from.
        """
        refused = []
        address = description.data_path_address
        if address and address != seen and self._owner_of_address(address, node_id) != node_id:
            description.data_path_address = ""
            # Behind NAT this is not a false claim, since many private networks use the same subnet.
            if not (description.reach.leads_to_managers and is_private(address)):
                refused.append("data_path_address")
        keys = [key for key in description.tunnel_keys if self._may_have(node_id, seen, key.public_key)]
        if len(keys) < len(description.tunnel_keys):
            del description.tunnel_keys[:]
            description.tunnel_keys.extend(keys)
            refused.append("tunnel_keys")
        if description.reach.HasField("key") and not self._may_have(node_id, seen, description.reach.key.public_key):
            description.reach.ClearField("key")
            refused.append("reach.key")
        return tuple(refused)

    def _owner_of_address(self, address: str, claimant: str) -> str:
        """Return the node that owns the address, or the claimant if no node that is up has it."""
        if address not in self._addresses:
            owners = (node.id for node in self._nodes.by("address", address) if not is_down(node))
            self._addresses[address] = next(owners, claimant)
        return self._addresses[address]

    def _may_have(self, node_id: str, seen: str, key: bytes) -> bool:
        if key not in self._keys:
            self._keys[key] = next((node.id for node in self._nodes.by("tunnel_key", key)), node_id)
        if self._keys[key] == node_id:
            return True
        # A machine that rejoined may reuse its former node's keys, if it connects from that node's address.
        owner = self._nodes.get(self._keys[key])
        return seen != "" and owner is not None and is_down(owner) and owner.status.address == seen


def _text(value: str) -> str:
    return plain(value if len(value) <= MAX_TEXT else value[: MAX_TEXT - 1] + "…")


def _bound_map(value: dict[str, Any]) -> None:
    """Apply the limits to a map. Nodes report only maps from strings to strings or numbers."""
    for key in sorted(value)[MAX_ENTRIES:]:
        del value[key]
    for key, reported in list(value.items()):
        kept = _text(reported) if isinstance(reported, str) else reported
        if _text(key) != key or kept != reported:
            del value[key]
            value[_text(key)] = kept


def _shorten(description: NodeDescription) -> None:
    """Shrink an oversized description by dropping unknown fields, engine labels, volume details and more."""
    description.DiscardUnknownFields()
    room = LARGEST_DESCRIPTION
    if description.engine.ByteSize() > room // 4:
        description.engine.labels.clear()
    for key in sorted(description.door_faults)[_MAX_PROXY_FAULTS:]:
        del description.door_faults[key]
    del description.removed_volumes[:]
    volumes = list(description.volumes)
    del description.volumes[:]
    if description.ByteSize() > room // 2:
        for name in ("resources", "tls_info", "pressures", "platform", "subnets", "silent_ports", "network_devices"):
            description.ClearField(name)
        description.ClearField("closed_published_ports")
        description.ClearField("listeners")
    left = room - description.ByteSize()
    if sum(volume.ByteSize() + 8 for volume in volumes) > left:
        # Keep only the volume names, which scheduling needs. Other details can be requested from the node.
        volumes = [Volume(name=volume.name) for volume in volumes]
    for volume in volumes:
        left -= volume.ByteSize() + 8
        if left < 0:
            break
        description.volumes.append(volume)
