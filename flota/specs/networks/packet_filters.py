"""Which containers can change how their kernel treats packets, so that checks of the data path do not apply. Pure."""

from flota.specs import capabilities
from flota.v1.specs_pb2 import ContainerSpec


def can_filter(container: ContainerSpec) -> bool:
    """Whether a container may drop, redirect or accept probes: with firewall rules of its own, or by a sysctl."""
    added = set(map(capabilities.normal, container.capability_add))
    has_net_admin = container.privileged or bool(added & {capabilities.ALL, "CAP_NET_ADMIN"})
    # TCP Fast Open can be set to accept the padding of a SYN as data.
    return has_net_admin or any("icmp_echo_ignore" in name or "tcp_fastopen" in name for name in container.sysctls)
