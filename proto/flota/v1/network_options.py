"""The options of a network's driver, and what they mean."""

from flota.v1.specs_pb2 import ClusterSpec, NetworkSpec
from flota.v1.types_pb2 import NetworkAttachmentConfig

MTU_OPTION = "com.docker.network.driver.mtu"
# As Docker has it: without a value, or with a truth.
ENCRYPTED_OPTION = "encrypted"
# Of an attachment: each slot of the service keeps its address there.
STABLE_ADDRESS_OPTION = "stable-address"
TRUE = ("", "true", "1", "yes", "on")
FALSE = ("false", "0", "no", "off")

# Of networks of one node: the address at which ports are published that name none, and whether containers reach each
# other.
BINDING_OPTION = "com.docker.network.bridge.host_binding_ipv4"
TOGETHER_OPTION = "com.docker.network.bridge.enable_icc"

# Networks in the LAN, and their options, as in Docker: the device of each node that is in the LAN, and how tasks on one
# node reach each other (numbers of if_link.h). Left out: macvlan's mode passthru, which takes the device away from its
# node, and ipvlan's modes l3 and l3s, which need routes in the LAN's router.
MACVLAN, IPVLAN = "macvlan", "ipvlan"
PARENT_OPTION = "parent"
MACVLAN_MODE_OPTION = "macvlan_mode"
MACVLAN_MODES = {"private": 1, "vepa": 2, "bridge": 4}
IPVLAN_MODE_OPTION, IPVLAN_FLAG_OPTION = "ipvlan_mode", "ipvlan_flag"
IPVLAN_MODES = {"l2": 0}
IPVLAN_FLAGS = {"bridge": 0, "private": 1, "vepa": 2}

# Networks that exist on every node by default. Their ids are these names.
HOST, NONE, BRIDGE = "host", "none", "bridge"
PREDEFINED = (BRIDGE, HOST, NONE)
# The network of the swarm for services that name none.
DEFAULT_NETWORK = "flota"
# In the place of a network: `container:ID`, the network namespace of another container of the node.
SHARED = "container:"


def is_local(spec: NetworkSpec) -> bool:
    """Whether it is a network of one node alone."""
    return spec.driver.name == BRIDGE


def is_in_lan(spec: NetworkSpec) -> bool:
    """Whether tasks on it are in the LAN of their nodes: it has no VXLAN, and services no virtual addresses there."""
    return spec.driver.name in (MACVLAN, IPVLAN)


def keeps_apart(spec: NetworkSpec) -> bool:
    """Whether containers on this network of one node cannot reach each other."""
    return is_local(spec) and spec.driver.options.get(TOGETHER_OPTION, "true").lower() in FALSE


def is_encrypted(spec: NetworkSpec) -> bool:
    """Whether the tasks' traffic on this network is encrypted between nodes."""
    return spec.driver.options.get(ENCRYPTED_OPTION, "false").lower() in TRUE


def apply_default(spec: NetworkSpec, cluster: ClusterSpec) -> None:
    """Encrypt a new network if that is the cluster's default, unless its options decide."""
    if cluster.encryption.encrypt_networks and not is_in_lan(spec):
        spec.driver.options.setdefault(ENCRYPTED_OPTION, "")


def keeps_address(attachment: NetworkAttachmentConfig) -> bool:
    """Whether addresses on this network belong to the service's slots rather than to tasks that come and go."""
    stable = attachment.driver_options.get(STABLE_ADDRESS_OPTION, "false").lower() in TRUE
    return stable or bool(attachment.addresses)
