"""Probes tasks with ICMP echo requests (RFC 792), on the path that connections to them take.

A task's kernel answers, so a daemon that restarts or an older release makes no difference, and no port has to be
opened between nodes. A task that has ended has no namespace to answer. One that runs but is not ready is muted: it
drops these probes, and no other packets.
"""

import asyncio
import os
import socket
import struct
from collections.abc import Collection, Set
from contextlib import suppress
from pathlib import Path

import structlog

from flota.overlay.addresses import task_namespace
from flota.overlay.diagnostics.probes import checksum
from flota.overlay.errors import OverlayError
from flota.overlay.firewall.rules import remove_table
from flota.overlay.kernel import libnftables
from flota.overlay.kernel.threads import NamespaceThreads

_log = structlog.get_logger("overlay")

# Seconds for an answer.
TIMEOUT = 0.5
_ECHO_REPLY, _ECHO_REQUEST = 0, 8
_ICMP_HEADER = 8
# How the payload begins. NAT may change the identifier, so that cannot tell probes from a user's ping.
_MARK = b"flot"
_MAX_REPLIES = 1000
_TABLE = "flota-unready"
_MUTE = f"""{remove_table(_TABLE)}
table inet {_TABLE} {{
    chain input {{
        type filter hook input priority filter; policy accept;
        icmp type echo-request @th,{8 * _ICMP_HEADER},32 0x{_MARK.hex()} drop
    }}
}}
"""


class Probes:
    """Owned by one Network. `unready` are the tasks to mute: change it, then call `mute`."""

    def __init__(self, run_directory: Path, threads: NamespaceThreads) -> None:
        self.unready: set[str] = set()
        self._run_directory = run_directory
        self._threads = threads
        self._muted: set[str] = set()
        self._lock = asyncio.Lock()

    async def answering(self, namespace: Path, addresses: Collection[str]) -> set[str]:
        """The IPv4 addresses that answer from this namespace within TIMEOUT. Raises OverlayError, OSError."""
        payload = _MARK + os.urandom(8)
        sockets: list[socket.socket] = []

        def send() -> None:
            sockets.append(socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMP))
            _send(sockets[0], addresses, payload)

        try:
            await self._threads.quickly_inside(namespace, send)
            await asyncio.sleep(TIMEOUT)
            # The kernel has queued the replies, however late this process gets to read them.
            return _replies(sockets[0], payload)
        finally:
            for one in sockets:
                one.close()

    async def mute(self, attached: Set[str]) -> None:
        """Mute the `attached` tasks that are `unready`, and no others."""
        async with self._lock:
            for task_id in self._muted ^ {one for one in self.unready if one in attached}:
                rules = remove_table(_TABLE) if task_id in self._muted else _MUTE
                try:
                    await self._load(task_id, rules)
                    self._muted ^= {task_id}
                except (OverlayError, OSError) as error:
                    _log.info("cannot change whether a task answers probes", task=task_id, reason=str(error))
                if task_id not in attached:
                    self.forget(task_id)

    def forget(self, task_id: str) -> None:
        """The task's namespace goes, and its rules with it."""
        self._muted.discard(task_id)

    async def _load(self, task_id: str, rules: str) -> None:
        await self._threads.inside(task_namespace(self._run_directory, task_id), lambda: libnftables.load(rules))


def _send(way: socket.socket, addresses: Collection[str], payload: bytes) -> None:
    # Always the same identifier: one conntrack entry for each task, not one for each probe.
    unsummed = struct.pack("!BBHHH", _ECHO_REQUEST, 0, 0, 1, 0) + payload
    packet = unsummed[:2] + struct.pack("!H", checksum(unsummed)) + unsummed[4:]
    for address in addresses:
        # A connection would not get there either.
        with suppress(OSError):
            way.sendto(packet, (address, 0))


def _replies(way: socket.socket, payload: bytes) -> set[str]:
    found = set()
    with suppress(BlockingIOError):
        for _ in range(_MAX_REPLIES):
            packet, (source, _) = way.recvfrom(256)
            message = packet[(packet[0] & 15) * 4 :]
            if message[_ICMP_HEADER:] == payload and message[0] == _ECHO_REPLY:
                found.add(source)
    return found
