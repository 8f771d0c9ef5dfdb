"""Chooses the address that the first manager advertises. The whole swarm uses that address's IP version.

IPv4 is preferred: machines that are added later are more likely to have it.
"""

import ipaddress
import socket
from collections.abc import Sequence

from flota.admin.provisioning.facts import Facts
from flota.client.connection.addresses import split_address
from flota.terminal.failures import CommandFailed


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


def check_advertised(text: str, facts: Facts) -> str:
    """Check --advertise-addr for this machine before it has a daemon. Return a warning, or "". Raises CommandFailed."""
    host, _ = split_address(text)
    own = [address for _, address in facts.addresses]
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        fault = _fault_of_name(host, facts)
    else:
        is_unusable = address.is_unspecified or address.is_multicast or (address.version == 6 and address.is_link_local)
        fault = "other nodes cannot use such an address" if is_unusable else ""
        if not fault and own and _usable(host) and str(address) not in own:
            return f"this machine has {', '.join(own)}: other nodes reach it at {host} only if a NAT leads here"
    if fault:
        raise CommandFailed(f"invalid --advertise-addr {text!r}: {fault}; nothing was changed")
    return ""


def _fault_of_name(name: str, facts: Facts) -> str:
    if name not in facts.interfaces:
        try:
            socket.getaddrinfo(name, None)
        except OSError, UnicodeError:
            interfaces = ", ".join(sorted(facts.interfaces))
            return f"an IP address, a DNS name that resolves or an interface is needed (interfaces: {interfaces})"
        return ""
    own = [address for interface, address in facts.addresses if interface == name]
    if facts.addresses and not own and name != "lo":
        return f"interface {name} has no IP address"
    preferred = [address for address in own if _version(address) == 4] or own
    return f"interface {name} has several addresses, name one: {', '.join(preferred)}" if preferred[1:] else ""


def _version(address: str) -> int:
    return 6 if ":" in address else 4


def _usable(address: str) -> str:
    """Return the address, or "" if it is invalid, loopback or link-local."""
    try:
        parsed = ipaddress.ip_address(address)
    except ValueError:
        return ""
    return "" if parsed.is_loopback or parsed.is_link_local else address
