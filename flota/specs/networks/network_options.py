"""Network driver options, and predicates that interpret them."""

from flota.v1.specs_pb2 import ClusterSpec, NetworkSpec
from flota.v1.types_pb2 import NetworkAttachmentConfig

MTU_OPTION = "com.docker.network.driver.mtu"
# As in Docker, the value is empty or a boolean.
ENCRYPTED_OPTION = "encrypted"
# An attachment option: each slot of the service keeps its address on the network.
STABLE_ADDRESS_OPTION = "stable-address"
TRUE = ("", "true", "1", "yes", "on")
FALSE = ("false", "0", "no", "off")

# Options of node-local networks: the default address for published ports, and whether containers can reach each other.
BINDING_OPTION = "com.docker.network.bridge.host_binding_ipv4"
TOGETHER_OPTION = "com.docker.network.bridge.enable_icc"

# The drivers and options of LAN networks, as in Docker. `parent` is each node's device in the LAN. The modes (numbered
# as in if_link.h) control how tasks on one node reach each other. Unsupported: macvlan's passthru, which takes the
# device away from the node, and ipvlan's l3 and l3s, which need routes in the LAN's router.
MACVLAN, IPVLAN = "macvlan", "ipvlan"
PARENT_OPTION = "parent"
MACVLAN_MODE_OPTION = "macvlan_mode"
MACVLAN_MODES = {"private": 1, "vepa": 2, "bridge": 4}
IPVLAN_MODE_OPTION, IPVLAN_FLAG_OPTION = "ipvlan_mode", "ipvlan_flag"
IPVLAN_MODES = {"l2": 0}
IPVLAN_FLAGS = {"bridge": 0, "private": 1, "vepa": 2}

# The value in `name_claims` of a name that resolves only within the service's own stack.
CEDED_CLAIM = (1 << 64) - 1

# Networks that exist on every node by default. Their ids are these names.
HOST, NONE, BRIDGE = "host", "none", "bridge"
PREDEFINED = (BRIDGE, HOST, NONE)
# The swarm's default network, for services that name none.
DEFAULT_NETWORK = "flota"
# The prefix of `container:ID`, which shares another local container's network namespace instead of naming a network.
SHARED = "container:"
# The TTL of the cluster's DNS answers, in seconds. It is short, so that caching clients soon see changes.
DNS_TTL = 2
# Seconds for which a client may use an answer. Caches that count whole seconds, such as nginx's, add up to one.
DNS_CACHE_TIMEOUT = DNS_TTL + 1.0


def is_local(spec: NetworkSpec) -> bool:
    """Whether the network is local to one node."""
    return spec.driver.name == BRIDGE


def is_in_lan(spec: NetworkSpec) -> bool:
    """Whether the network attaches tasks directly to their nodes' LAN, without VXLAN or virtual IPs."""
    return spec.driver.name in (MACVLAN, IPVLAN)


def keeps_apart(spec: NetworkSpec) -> bool:
    """Whether this is a node-local network whose containers cannot reach each other."""
    return is_local(spec) and spec.driver.options.get(TOGETHER_OPTION, "true").lower() in FALSE


def is_encrypted(spec: NetworkSpec) -> bool:
    """Whether the tasks' traffic on this network is encrypted between nodes."""
    return spec.driver.options.get(ENCRYPTED_OPTION, "false").lower() in TRUE


def apply_default(spec: NetworkSpec, cluster: ClusterSpec) -> None:
    """Encrypt a new network if that is the cluster's default, unless the network's options say otherwise."""
    if cluster.encryption.encrypt_networks and not is_in_lan(spec):
        spec.driver.options.setdefault(ENCRYPTED_OPTION, "")


def keeps_address(attachment: NetworkAttachmentConfig) -> bool:
    """Whether addresses on this network belong to the service's slots rather than to individual tasks."""
    stable = attachment.driver_options.get(STABLE_ADDRESS_OPTION, "false").lower() in TRUE
    return stable or bool(attachment.addresses)
