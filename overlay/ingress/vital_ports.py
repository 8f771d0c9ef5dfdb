"""Exempts from published ports what the machine and flota need. Pure.

flota/specs/networks/node_ports.py says what that is.
"""

from collections.abc import Callable, Iterable, Set

from flota.overlay.addresses import version_of
from flota.overlay.desired.port_map import NodePort, PortMap
from flota.overlay.desired.published_ports import NodePorts, inner, port_of
from flota.specs.networks.node_ports import BETWEEN_NODES, ENCRYPTED_PORTS, kept_addresses
from flota.v1.objects_pb2 import NodeListener
from flota.v1.types_pb2 import PortConfig

# The value of each element in the maps `nodes` and `nodes6` (firewall/node_table.py).
FROM_NODES = "jump from_nodes"


def kept_ports(listeners: Iterable[NodeListener], node_address: str) -> set[NodePort]:
    """Return the ports that stay with the node's own programs."""
    kept: set[NodePort] = set()
    for listener in listeners:
        port = port_of(PortConfig(protocol=listener.protocol, published_port=listener.port))
        kept.update((*port, address) if address else port for address in kept_addresses(listener, node_address))
    return kept


def exempt(
    ports: PortMap[NodePort, tuple[str, ...]], kept: Set[NodePort], passing: Callable[[str, int], tuple[str, ...]]
) -> None:
    """Remove `kept` from `ports`. A kept address of a port for all addresses gets the value of `passing`."""
    for port in kept:
        ports.discard(port, 1)
    ports.update({port: passing(port[2], port[1]) for port in kept if len(port) == 3 and port[:2] in ports})


def to_itself(address: str, port: int) -> tuple[str, ...]:
    return (inner(address, port),)


def for_all_clients(_address: str, _port: int) -> tuple[str, ...]:
    return "0.0.0.0/0", "::/0"


def has_own_port(ports: NodePorts, vxlan_port: int, *, has_encryption: bool) -> bool:
    """Whether flota uses one of `ports` between nodes. Without encryption, a VPN between nodes may have WireGuard's."""
    own = {vxlan_port, *(number for _, number in BETWEEN_NODES)}.difference(() if has_encryption else ENCRYPTED_PORTS)
    return any(0 <= number - first[1] < length for first, length, _ in ports.runs() for number in own)


def node_elements(addresses: Iterable[str]) -> str:
    """Return commands that replace the addresses whose traffic to flota's own ports is never translated."""
    lines = ["flush map inet flota nodes", "flush map inet flota nodes6"]
    for address in sorted(addresses):
        name = "nodes" if version_of(address) == 4 else "nodes6"
        lines.append(f"add element inet flota {name} {{ {address} : {FROM_NODES} }}")
    return "".join(f"{line}\n" for line in lines)
