"""Reads the peers of a WireGuard device without starting wg(8), because an idle node does that every few seconds.

Like wg, it asks wireguard-go's control socket if the device has one (wireguard.com/xplatform), and otherwise the kernel
(linux/wireguard.h). Both answers contain the private key. Blocking: call it on the overlay's kernel thread.
"""

import math
import socket
import struct
from collections.abc import Iterable
from dataclasses import replace

from flota.overlay.kernel.netlink_requests import ask, attribute, open_socket
from flota.overlay.kernel.rtnetlink import NLM_F_DUMP, attributes_in
from flota.overlay.wan.links import Seen
from flota.overlay.wireguard.programs import ask_program

# From linux/genetlink.h. A message begins with its command and version.
_NETLINK_GENERIC, _CONTROLLER, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 16, 16, 3, 1, 2
_GENLMSGHDR = struct.Struct("=BBxx")
# From linux/wireguard.h.
_GET_DEVICE, _DEVICE_NAME, _DEVICE_PEERS = 0, 2, 8
_KEY, _ENDPOINT, _KEEPALIVE, _HANDSHAKE, _RECEIVED, _SENT, _ALLOWED = 1, 4, 5, 6, 7, 8, 9
_ADDRESS, _PREFIX_LENGTH = 2, 3


def read_peers(device: str, now: float) -> dict[bytes, Seen]:
    """Return the peers by public key. `now` is in seconds since the epoch. Raises KernelRefused, OSError."""
    try:
        return peers_in_text(ask_program(device), now)
    except FileNotFoundError:
        return peers_in_messages(_ask_kernel(device), now)


def _ask_kernel(device: str) -> list[bytes]:
    what = f"WireGuard device {device}"
    with open_socket(_NETLINK_GENERIC) as kernel:
        request = _GENLMSGHDR.pack(_GET_FAMILY, 1) + attribute(_FAMILY_NAME, b"wireguard\0")
        [family] = ask(kernel, what, _CONTROLLER, request)
        [kind] = struct.unpack("=H", dict(attributes_in(family, _GENLMSGHDR.size))[_FAMILY_ID])
        request = _GENLMSGHDR.pack(_GET_DEVICE, 1) + attribute(_DEVICE_NAME, device.encode() + b"\0")
        return ask(kernel, what, kind, request, NLM_F_DUMP)


def peers_in_text(answer: str, now: float) -> dict[bytes, Seen]:
    """Parse wireguard-go's answer."""
    found = {}
    for peer in f"\n{answer}".split("\npublic_key=")[1:]:
        key, *lines = peer.splitlines()
        pairs = [line.partition("=")[::2] for line in lines]
        values = dict(pairs)
        found[bytes.fromhex(key)] = Seen(
            allowed=frozenset(value for name, value in pairs if name == "allowed_ip"),
            handshake_age=_age(int(values["last_handshake_time_sec"]), now),
            received=int(values["rx_bytes"]),
            endpoint=values.get("endpoint", ""),
            sent=int(values["tx_bytes"]),
            keepalive=int(values["persistent_keepalive_interval"]),
        )
    return found


def peers_in_messages(messages: Iterable[bytes], now: float) -> dict[bytes, Seen]:
    """Parse the kernel's answer."""
    found: dict[bytes, Seen] = {}
    for message in messages:
        for _, peer in attributes_in(dict(attributes_in(message, _GENLMSGHDR.size)).get(_DEVICE_PEERS, b"")):
            values = dict(attributes_in(peer))
            key = values[_KEY]
            allowed = frozenset(_prefix(one) for _, one in attributes_in(values.get(_ALLOWED, b"")))
            if key in found:
                # The addresses that did not fit into a message follow in the next, with only the peer's key.
                found[key] = replace(found[key], allowed=found[key].allowed | allowed)
                continue
            found[key] = Seen(
                allowed=allowed,
                handshake_age=_age(struct.unpack_from("=q", values[_HANDSHAKE])[0], now),
                received=struct.unpack("=Q", values[_RECEIVED])[0],
                endpoint=_endpoint(values[_ENDPOINT]) if _ENDPOINT in values else "",
                sent=struct.unpack("=Q", values[_SENT])[0],
                keepalive=struct.unpack("=H", values[_KEEPALIVE])[0],
            )
    return found


def _age(handshake: int, now: float) -> float:
    return now - handshake if handshake else math.inf


def _prefix(nested: bytes) -> str:
    values = dict(attributes_in(nested))
    family = socket.AF_INET if len(values[_ADDRESS]) == 4 else socket.AF_INET6
    return f"{socket.inet_ntop(family, values[_ADDRESS])}/{values[_PREFIX_LENGTH][0]}"


def _endpoint(sockaddr: bytes) -> str:
    port = int.from_bytes(sockaddr[2:4], "big")
    if struct.unpack_from("=H", sockaddr)[0] == socket.AF_INET:
        return f"{socket.inet_ntop(socket.AF_INET, sockaddr[4:8])}:{port}"
    return f"[{socket.inet_ntop(socket.AF_INET6, sockaddr[8:24])}]:{port}"
