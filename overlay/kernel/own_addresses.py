"""Finds the source address and interface that this machine uses to reach a host. Sends no packet."""

import socket
from collections.abc import Callable

from flota.overlay.kernel.links import family
from flota.overlay.kernel.netlink import RouteSocket
from flota.specs.networks.packed_addresses import packed_address

# The MTU of the Internet, even if a cloud's internal network allows more.
USUAL_MTU = 1500
# Documentation addresses that represent any destination behind the default route.
ELSEWHERE = {4: "198.51.100.1", 6: "2001:db8:ffff::1"}


def source_toward(address: str) -> str:
    """The source address that the routing table gives packets to `address`; empty if there is no route."""
    try:
        with socket.socket(family(address), socket.SOCK_DGRAM) as trial:
            trial.connect((address, 9))
            return str(trial.getsockname()[0])
    except OSError:
        return ""


def interface_of(address: str) -> tuple[int, bool]:
    """Return the MTU for packets sent from `address`, and whether no interface has the address (1:1 NAT). Blocking."""
    with RouteSocket() as routes:
        if (mtu := routes.mtu_of_address(address)) is not None:
            return mtu, False
        return min(routes.mtu_of_address(source_toward(address)) or USUAL_MTU, USUAL_MTU), True


def locality_test() -> Callable[[bytes], bool]:
    """Return a test for whether a packed address belongs to the calling thread's namespace. Blocking."""
    with RouteSocket() as routes:
        addresses = set(map(packed_address, routes.holders()))
    return lambda address: address in addresses or (len(address) == 4 and address[0] == 127)
