"""Detects containers that can change their own packet filtering, which makes data path probes unreliable. Pure."""

from flota.specs.networks.network_policy import has_net_admin
from flota.v1.specs_pb2 import ContainerSpec


def can_filter(container: ContainerSpec) -> bool:
    """Whether a container can drop, redirect or accept probes, through its own firewall rules or a sysctl."""
    # With TCP Fast Open, a container may accept the padding of a probe's SYN packet as data.
    by_sysctl = any("icmp_echo_ignore" in name or "tcp_fastopen" in name for name in container.sysctls)
    by_hook = any(hook.privileged for hook in (*container.pre_start, *container.post_start))
    return by_sysctl or by_hook or has_net_admin(container)
