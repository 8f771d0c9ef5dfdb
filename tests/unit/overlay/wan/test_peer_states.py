"""The answers of the kernel's WireGuard. test_tunnels.py reads those of a real wireguard-go."""

import base64
import math
import socket

import pytest

from flota.overlay.errors import KernelRefused
from flota.overlay.kernel.netlink_requests import attribute
from flota.overlay.wan.links import Seen
from flota.overlay.wan.peer_states import peers_in_messages, read_peers

# An answer of Linux 6.12 on amd64, without the device's keys, and what `wg show` printed for it.
ANSWER = bytes.fromhex(
    "00010000060006006eca00000800070000000000080001000300000014000200666c2d77675f39313466613930393000dc000880d8000080"
    "240001000801a531d5ed8da308c38bae1cecc55d282418e73cff867daea98fec6251c45b2400020000000000000000000000000000000000"
    "00000000000000000000000000000000140006006e49426b00000000fb34fb230000000006000500000000000c0008005401000000000000"
    "0c0007001c0200000000000008000a0001000000140004000200ca6e0a00000200000000000000003c0009801c0000800500030020000000"
    "060001000200000008000200f22d73d31c0000800500030020000000060001000200000008000200f62d73d3"
)
KEY, HANDSHAKE = base64.b64decode("CAGlMdXtjaMIw4uuHOzFXSgkGOc8/4Z9rqmP7GJRxFs="), 1799506286
ALLOWED = frozenset({"242.45.115.211/32", "246.45.115.211/32"})


def message(peer):
    return ANSWER[:4] + attribute(8, attribute(0, attribute(1, KEY) + peer))


def test_the_kernels_answer_agrees_with_wg():
    assert peers_in_messages([ANSWER], HANDSHAKE + 5) == {KEY: Seen(ALLOWED, 5, 540, "10.0.0.2:51822", 340, 0)}
    assert peers_in_messages([ANSWER[:48]], 0) == {}


def test_a_peers_addresses_may_continue_in_the_next_message():
    prefix = attribute(3, bytes([128])) + attribute(2, socket.inet_pton(socket.AF_INET6, "fd00::2"))
    [seen] = peers_in_messages([ANSWER, message(attribute(9, attribute(0, prefix)))], 0).values()
    assert (seen.allowed, seen.received) == ({*ALLOWED, "fd00::2/128"}, 540)


@pytest.mark.parametrize(
    ("endpoint", "text"),
    [("", ""), ("200004000a0000070000000020010db800000000000000000000000200000000", "[2001:db8::2]:7")],
)
def test_a_new_peer_has_no_handshake_and_perhaps_no_endpoint(endpoint, text):
    counters = attribute(6, bytes(16)) + attribute(5, bytes(2)) + attribute(7, bytes(8)) + attribute(8, bytes(8))
    found = peers_in_messages([message(counters + bytes.fromhex(endpoint))], 5)
    assert found == {KEY: Seen(frozenset(), math.inf, 0, text, 0, 0)}


@pytest.mark.needs("lab")
def test_a_missing_device_is_an_error_that_names_it():
    with pytest.raises(KernelRefused, match="WireGuard device fl-wg_missing: No such"):
        read_peers("fl-wg_missing", 0)
