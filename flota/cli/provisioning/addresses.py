"""The address that the first manager advertises. Its IP version is that of the whole swarm. Pure.

IPv4 is preferred: machines that are added later are more likely to have it.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Sequence

from flota.cli.provisioning.facts import Facts


def own_addresses(facts: Facts) -> dict[int, str]:
    """By IP version: the address that ssh reached, one of the same interface, or one with a default route."""
    reached = _usable(facts.ssh_address)
    beside = {interface for interface, address in facts.addresses if address == reached}
    ranked = [
        *([reached] if reached else []),
        *(address for interface, address in facts.addresses if interface in beside),
        *(address for interface, address in facts.addresses if (interface, _version(address)) in facts.default_routes),
    ]
    return {_version(address): address for address in reversed(ranked)}


def shared_versions(machines: Sequence[Facts]) -> set[int]:
    """The IP versions that all machines have; those whose addresses are unknown do not count."""
    return {4, 6}.intersection(
        *({_version(one) for _, one in facts.addresses} for facts in machines if facts.addresses)
    )


def candidates(machines: Sequence[Facts]) -> list[str]:
    """The first machine's addresses of the versions that all have, the better one first."""
    shared = shared_versions(machines)
    return [address for version, address in sorted(own_addresses(machines[0]).items()) if version in shared]


def _version(address: str) -> int:
    return 6 if ":" in address else 4


def _usable(address: str) -> str:
    """Empty if no other machine could use it."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return ""
    return "" if parsed.is_loopback or parsed.is_link_local else address
