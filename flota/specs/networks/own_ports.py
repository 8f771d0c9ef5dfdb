"""The ports on which a node listens by default. `flota doctor` and `flota node add` check these.

The table in docs/reference/configuration.md has a row for each.
"""

from collections.abc import Sequence
from typing import NamedTuple

from flota.specs.networks.node_ports import (
    ENCRYPTED_PORTS,
    IMAGE_PORT,
    MANAGER_PORT,
    METRICS_PORTS,
    VOLUME_PORTS,
    VXLAN_PORT,
)
from flota.specs.networks.node_reach import TUNNEL_PORT, has_tunnels, is_private
from flota.v1.types_pb2 import NodeTunnels

_OTHER_WIREGUARD = "give the other WireGuard another ListenPort"


class OwnPorts(NamedTuple):
    """The ports of one part of a node."""

    protocol: str
    numbers: Sequence[int]
    purpose: str
    # The effect or the remedy, if another program has one of them.
    if_taken: str
    is_for_managers: bool = False


MANAGERS = OwnPorts(
    "tcp",
    [MANAGER_PORT],
    "managers",
    "choose another: flota swarm init --listen-addr 0.0.0.0:2378 (Docker's swarm mode has the same one)",
    is_for_managers=True,
)
IMAGES = OwnPorts(
    "tcp",
    [IMAGE_PORT],
    "images from other nodes",
    f"the node serves images on the next free port, up to {VOLUME_PORTS.start - 1}",
)
VOLUMES = OwnPorts("tcp", VOLUME_PORTS, "volumes from other nodes", "the node receives fewer volumes at a time")
VXLAN = OwnPorts(
    "udp",
    [VXLAN_PORT],
    "networks",
    "networks need it, and can share it only with the kernel's VXLAN; "
    "a new swarm can choose another: flota swarm init --data-path-port 4790",
)
ENCRYPTED = OwnPorts("udp", ENCRYPTED_PORTS, "encrypted networks", f"encrypted networks need it: {_OTHER_WIREGUARD}")
TUNNELS = OwnPorts(
    "udp", [TUNNEL_PORT], "tunnels between nodes", f"the tunnels between nodes need it: {_OTHER_WIREGUARD}"
)
MANAGER_METRICS = OwnPorts(
    "tcp",
    METRICS_PORTS[:1],
    "a manager's metrics",
    "choose another: flota daemon --manager-metrics 127.0.0.1:9325 ('' = none)",
    is_for_managers=True,
)
WORKER_METRICS = OwnPorts(
    "tcp",
    METRICS_PORTS[1:],
    "a worker's metrics",
    "choose another: flota daemon --worker-metrics 127.0.0.1:9326 ('' = none)",
)
ROUTES = OwnPorts("tcp", (80, 443), "routes", "routes need it")

OWN_PORTS = (MANAGERS, IMAGES, VOLUMES, VXLAN, ENCRYPTED, TUNNELS, MANAGER_METRICS, WORKER_METRICS, ROUTES)


def ports_between(policy: NodeTunnels.ValueType, ends: Sequence[str], is_near: bool, vxlan_port: int) -> list[OwnPorts]:
    """Return the ports that two nodes must open to each other.

    `ends` are their addresses, "" if unknown. `is_near` says that both are in one private network.
    """
    if not has_tunnels(policy) or (is_near and policy != NodeTunnels.NODE_TUNNELS_ALWAYS):
        return [IMAGES, VOLUMES, VXLAN._replace(numbers=[vxlan_port]), ENCRYPTED]
    # Encrypted networks bypass the tunnel in one private network, and between public addresses.
    return [ENCRYPTED, TUNNELS] if is_near or not any(end and is_private(end) for end in ends) else [TUNNELS]
