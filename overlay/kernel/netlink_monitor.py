"""Netlink notifications about changed nftables rules, links, addresses or routing rules in the node's namespace.

The worker's own changes cause notifications too, which is harmless because a notification only triggers a check. Runs
on the event loop, which wakes once per ruleset change regardless of the number of rules.
"""

import asyncio
import ctypes
import errno
import socket
import struct
import sys
from collections.abc import Callable
from contextlib import suppress

_NETFILTER = 12  # NETLINK_NETFILTER
_NFTABLES = 7  # NFNLGRP_NFTABLES
_NEW_GENERATION = 10 << 8 | 15  # NFNL_SUBSYS_NFTABLES, NFT_MSG_NEWGEN: the last message of each change
# RTNLGRP_LINK, _IPV4_IFADDR, _IPV4_RULE, _IPV6_IFADDR, _IPV6_RULE. Routes are omitted: a router may have a million.
_ROUTE_GROUPS = (1, 5, 8, 9, 19)
_SOL_NETLINK, _ADD_MEMBERSHIP = 270, 1
_SO_ATTACH_FILTER = 26
_LARGEST = 65536


class NetlinkMonitor:
    """Calls `on_rules` after nftables changes and `on_rest` after other changes, until `close`. Raises OSError."""

    def __init__(self, on_rules: Callable[[], None], on_rest: Callable[[], None]) -> None:
        self._sockets = [_opened(_NETFILTER, (_NFTABLES,)), _opened(socket.NETLINK_ROUTE, _ROUTE_GROUPS)]
        _attach_filter(self._sockets[0], _NEW_GENERATION)
        for one, tell in zip(self._sockets, (on_rules, on_rest), strict=True):
            asyncio.get_running_loop().add_reader(one, self._read, one, tell)

    def close(self) -> None:
        """Stop calling the callbacks."""
        for one in self._sockets:
            asyncio.get_running_loop().remove_reader(one)
            one.close()

    def _read(self, one: socket.socket, tell: Callable[[], None]) -> None:
        try:
            while one.recv(_LARGEST):
                pass
        except BlockingIOError:
            pass
        except OSError as error:
            # The socket's buffer overflowed: notifications were lost.
            if error.errno != errno.ENOBUFS:
                raise
        tell()


def _opened(protocol: int, groups: tuple[int, ...]) -> socket.socket:
    one = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK, protocol)
    try:
        one.bind((0, 0))
        for group in groups:
            # A kernel without IPv6 has no such groups.
            with suppress(FileNotFoundError):
                one.setsockopt(_SOL_NETLINK, _ADD_MEMBERSHIP, group)
    except BaseException:
        one.close()
        raise
    return one


def _attach_filter(listener: socket.socket, kind: int) -> None:
    """Attach a BPF filter that passes only messages whose type (bytes 4 and 5) is `kind` (linux/filter.h)."""
    # BPF loads the two bytes in network byte order.
    seen = int.from_bytes(kind.to_bytes(2, sys.byteorder), "big")
    program = ((0x28, 0, 0, 4), (0x15, 0, 1, seen), (0x06, 0, 0, 0xFFFFFFFF), (0x06, 0, 0, 0))
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *one) for one in program))
    whole = struct.pack("HP", len(program), ctypes.addressof(code))
    listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, whole)
