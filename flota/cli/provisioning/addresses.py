"""Chooses the address that the first manager advertises. The whole swarm uses that address's IP version. Pure.

IPv4 is preferred: machines that are added later are more likely to have it.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence

from flota.cli.provisioning.facts import Facts


def own_addresses(facts: Facts) -> dict[int, str]:
    """Return the machine's best address per IP version.

    The address that ssh connected to is preferred. Next come the other addresses of its interface, and then the
    addresses of interfaces with a default route.
    """
    reached = _usable(facts.ssh_address)
    beside = {interface for interface, address in facts.addresses if address == reached}
    ranked = [
        *([reached] if reached else []),
        *(address for interface, address in facts.addresses if interface in beside),
        *(address for interface, address in facts.addresses if (interface, _version(address)) in facts.default_routes),
    ]
    return {_version(address): address for address in reversed(ranked)}


def shared_versions(machines: Sequence[Facts]) -> set[int]:
    """Return the IP versions that all machines have, ignoring machines whose addresses are unknown."""
    return {4, 6}.intersection(
        *({_version(one) for _, one in facts.addresses} for facts in machines if facts.addresses)
    )


def candidates(machines: Sequence[Facts]) -> list[str]:
    """Return the first machine's addresses in the IP versions that all machines have, IPv4 first."""
    shared = shared_versions(machines)
    return [address for version, address in sorted(own_addresses(machines[0]).items()) if version in shared]


def _version(address: str) -> int:
    return 6 if ":" in address else 4


def _usable(address: str) -> str:
    """Return the address, or "" if it is invalid, loopback or link-local."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return ""
    return "" if parsed.is_loopback or parsed.is_link_local else address
