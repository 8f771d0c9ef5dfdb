"""Network interfaces of an imagined machine."""

from collections.abc import Sequence

from flota.node import addresses
from flota.node.addresses import Interface

LO = Interface("lo", "loopback", ("127.0.0.1", "::1"))
ETH0 = Interface("eth0", "", ("192.0.2.2",))
ETH1 = Interface("eth1", "", ("198.51.100.7", "2001:db8::7"))


def having(*interfaces: Interface) -> addresses.Interfaces:
    async def given() -> Sequence[Interface]:
        return interfaces

    return given
