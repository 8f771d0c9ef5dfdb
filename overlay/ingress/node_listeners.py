"""Finds the listeners in the node's own namespace, which published ports could hide."""

import os
import re
from collections.abc import Set
from contextlib import suppress
from pathlib import Path

from flota.base.processes import blocking_programs
from flota.overlay.kernel import sock_diag
from flota.specs.networks.listening_ports import EPHEMERAL_PORTS
from flota.specs.networks.node_ports import TCP, UDP
from flota.v1.objects_pb2 import NodeListener

_SYSTEMD = "systemd"
_LIST_SOCKETS = ("systemctl", "list-sockets", "--no-legend", "--full", "--show-types")
_TCP_SOCKET_UNIT = re.compile(r"^\S+:(\d+) +Stream +(\S+)", re.MULTILINE)


class NodeListeners:
    """`current` holds the result of the last `read`, sorted by port."""

    def __init__(self) -> None:
        self.current: list[NodeListener] = []
        # By the socket's inode. Finding a program is slow, so it is done once for each socket.
        self._programs: dict[int, str] = {}
        self._udp_inodes: Set[int] = frozenset()

    def read(self) -> None:
        """Blocking: call it on a thread in the node's namespace. Raises OSError."""
        tcp, udp = sock_diag.servers()
        found = {inode: (port, TCP, address) for inode, (address, port) in tcp.items()}
        for inode, (address, port) in udp.items():
            # A new UDP socket on an ephemeral port is usually a client's.
            if port not in EPHEMERAL_PORTS or inode in self._udp_inodes:
                found[inode] = port, UDP, address
        programs = self._programs | _programs(found.keys() - self._programs.keys())
        if activated := [inode for inode in tcp if programs.get(inode) == _SYSTEMD]:
            # After a failure, the next call asks again.
            with suppress(OSError):
                units = _socket_units()
                programs |= {inode: units.get(tcp[inode][1], "") for inode in activated}
        self._programs, self._udp_inodes = {inode: programs.get(inode, "") for inode in found}, udp.keys()
        named = {endpoint: self._programs[inode] for inode, endpoint in found.items()}
        self.current = [
            NodeListener(protocol=protocol, port=port, address=address, program=program)
            for (port, protocol, address), program in sorted(named.items())
        ]


def _socket_units() -> dict[int, str]:
    """Return systemd's socket units by TCP port. Their programs start only for a client. Raises OSError."""
    listed = blocking_programs.run(_LIST_SOCKETS, timeout=5)
    if listed.code:
        raise OSError(listed.last_error)
    return {int(port): unit for port, unit in _TCP_SOCKET_UNIT.findall(listed.output)}


def _programs(inodes: Set[int]) -> dict[int, str]:
    """Name the programs that have these sockets. The later process wins, so a service wins over systemd."""
    found: dict[int, str] = {}
    namespace = os.readlink("/proc/thread-self/ns/net")
    for pid in sorted(map(int, filter(str.isdecimal, os.listdir("/proc")))) if inodes else ():
        with suppress(OSError):
            if os.readlink(f"/proc/{pid}/ns/net") == namespace and (owned := inodes & sock_diag.socket_inodes([pid])):
                found |= dict.fromkeys(owned, Path(f"/proc/{pid}/comm").read_text(errors="replace").strip())
    return found
