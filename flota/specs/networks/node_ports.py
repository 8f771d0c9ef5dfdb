"""The ports that flota and its machines need, and which of them a published port must leave alone."""

from flota.specs.networks.node_reach import TUNNEL_PORT
from flota.v1.objects_pb2 import NodeListener
from flota.v1.types_pb2 import PortConfig

TCP, UDP = PortConfig.PROTOCOL_TCP, PortConfig.PROTOCOL_UDP
SSH_PORT, DNS_PORT, MANAGER_PORT = 22, 53, 2377
# Where a machine reaches its own manager. Unlike 127.0.0.1, this loopback address never leads to a published port.
LOCAL_MANAGER_HOST = "127.0.23.77"
METRICS_PORTS = (9323, 9324)
# TCP. A node takes one of the next seven ports if this one is in use.
IMAGE_PORT = 7946
# TCP. Concurrent transfers, as in a drain, use several ports.
VOLUME_PORTS = range(7954, 7962)
# UDP. A swarm can choose another port when it is created.
VXLAN_PORT = 4789
# UDP, for encrypted networks: one for each of a node's two keys.
ENCRYPTED_PORTS = (51820, 51821)
# For host-mode ports that specify no number. The routing mesh uses lower ports.
DYNAMIC_HOST_PORTS = range(49153, 65536)
# The maximum length of NodeDescription.listeners.
MAX_LISTENERS = 200
# The maximum length of NodeDescription.bypassed_ports and closed_ports.
MAX_BYPASSED_RANGES = 200

# By (protocol, port). On these, and on the swarm's VXLAN port, flota's traffic never reaches a published port.
BETWEEN_NODES: dict[tuple[int, int], str] = {
    (TCP, MANAGER_PORT): "the managers",
    **{(TCP, port): "images between nodes" for port in range(IMAGE_PORT, VOLUME_PORTS.start)},
    **{(TCP, port): "volumes between nodes" for port in VOLUME_PORTS},
    **{(UDP, port): "encrypted networks" for port in ENCRYPTED_PORTS},
    (UDP, TUNNEL_PORT): "tunnels between nodes",
}
# Only admins may publish these.
NODE_PORTS: dict[tuple[int, int], str] = {
    **BETWEEN_NODES,
    (TCP, SSH_PORT): "the nodes' SSH",
    **{(TCP, port): "Docker's API" for port in (2375, 2376)},
    **{(TCP, port): "flota's metrics" for port in METRICS_PORTS},
}
_SSH_SERVERS = ("sshd", "dropbear", "ssh.socket", "sshd.socket", "dropbear.socket")
# The addresses by which a resolv.conf names a local resolver.
_RESOLVER_ADDRESSES = ("127.0.0.1", "127.0.0.53", "127.0.1.1", "::1")


def kept_addresses(listener: NodeListener, node_address: str) -> tuple[str, ...]:
    """Return the addresses on which a listener keeps its port if a service publishes it.

    "" stands for all but those that the service names, so that a git server can have port 22 of a second address.
    """
    port, is_local = (listener.protocol, listener.port), is_loopback(listener.address)
    # Nodes behind a router reach the tunnels' port from unknown addresses. sshd's loopback ports are forwardings.
    if port in ((TCP, SSH_PORT), (UDP, TUNNEL_PORT)) or (listener.program in _SSH_SERVERS and not is_local):
        return (listener.address,) if listener.address else ("", node_address)
    if listener.port == DNS_PORT and not listener.address:
        return _RESOLVER_ADDRESSES
    return (listener.address,) if listener.port == DNS_PORT and is_local else ()


def is_loopback(address: str) -> bool:
    return address == "::1" or address.startswith("127.")
