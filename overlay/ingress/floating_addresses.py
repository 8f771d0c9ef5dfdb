"""Adds and removes floating addresses on this node's own interfaces. The caller decides which addresses to hold.

An address is added to the interface in its subnet as a /32 or /128, so that the node does not use it as a source
address. It expires within seconds, so the kernel removes it if this process hangs or dies. Floating addresses are
marked with IFA_PROTO in the kernel. Blocks for a few milliseconds: call it from a thread.
"""

from collections.abc import Iterable
from ipaddress import ip_interface

from flota.overlay.kernel import netlink
from flota.overlay.kernel.links import family
from flota.overlay.kernel.netlink import Message, RouteSocket
from flota.overlay.kernel.rtnetlink import Answer

# The IFA_PROTO value that marks flota's floating addresses.
_OURS = 0xF1
# An address's lifetime in seconds. It matches the lease that renews it. The kernel may take a little longer.
_LIFETIME = 1
_NODAD = 0x02
_LOOPBACK = 0x8
_GLOBAL = 0
_PAIR = 2


def subnets() -> list[str]:
    """Return the subnets of this node's interfaces. Raises KernelRefused, OSError."""
    with RouteSocket() as kernel:
        return sorted({str(ip_interface(text).network) for text, _ in _own(kernel)})


def hold(addresses: Iterable[str]) -> dict[str, str]:
    """Add or renew these floating addresses (with prefix length), and remove all others.

    Returns address → interface for the addresses that match a local subnet. Raises KernelRefused, OSError.
    """
    with RouteSocket() as kernel:
        names = {index: name for name, index in kernel.links().items()}
        own = _own(kernel)
        existing = [entry for entry in kernel.address_entries() if _is_floating(entry)]
        places = {}
        for address in addresses:
            ip = ip_interface(address).ip
            place = next((index for text, index in own if ip in ip_interface(text).network), None)
            if place is not None:
                places[address] = place
        wanted = {(str(ip_interface(address).ip), index) for address, index in places.items()}
        gone = [(_address(entry), entry.fields["index"]) for entry in existing]
        kernel.send(
            [
                *(_message(netlink.RTM_DELADDR, ip, index) for ip, index in gone if (ip, index) not in wanted),
                *(_message(netlink.RTM_NEWADDR, ip, index) for ip, index in wanted),
            ]
        )
        return {address: names[index] for address, index in places.items()}


def _own(kernel: RouteSocket) -> list[tuple[str, int]]:
    """Return the node's own addresses (with prefix length) and interface indexes, except on point-to-point subnets."""
    loops = {one.index for one in kernel.interfaces().values() if one.flags & _LOOPBACK}
    found = [
        (f"{_address(entry)}/{entry.fields['prefixlen']}", entry.fields["index"])
        for entry in kernel.address_entries()
        if entry.fields["scope"] == _GLOBAL and entry.fields["index"] not in loops and not _is_floating(entry)
    ]
    return [(text, index) for text, index in found if ip_interface(text).network.num_addresses > _PAIR]


def _is_floating(entry: Answer) -> bool:
    return entry.attributes.get("IFA_PROTO") == _OURS


def _address(entry: Answer) -> str:
    return str(entry.attributes.get("IFA_LOCAL") or entry.attributes["IFA_ADDRESS"])


def _message(kind: int, ip: str, index: int) -> Message:
    make = netlink.replace if kind == netlink.RTM_NEWADDR else netlink.remove
    return make(
        kind,
        f"floating address {ip}",
        family=family(ip),
        index=index,
        prefixlen=ip_interface(ip).network.prefixlen,
        flags=_NODAD if ":" in ip else 0,
        # The address is valid but deprecated, so the node never uses it as a source address.
        attributes=[("IFA_LOCAL", ip), ("IFA_ADDRESS", ip), ("IFA_CACHEINFO", (0, _LIFETIME)), ("IFA_PROTO", _OURS)],
    )
