"""Explains the address mistakes that beginners make with `swarm init` and `swarm join`.

It only advises: a router, a NAT rule or an SSH tunnel may forward an address in a way that this machine cannot see.
"""

import ipaddress
from collections.abc import Iterable

from flota.node.addresses import Interfaces, advertised, hosts, interface_with, is_loopback, look_up
from flota.v1.process_pb2 import NodeRecord

# The address that VirtualBox and QEMU give to the NAT interface of every machine.
_NAT_ADDRESS = "10.0.2.15"
_FIND = "On a manager, `flota swarm join-token worker` prints the right address"


def init_warnings(record: NodeRecord) -> list[str]:
    """Return a warning if the manager does not listen at the address that it advertises."""
    host, _, listen_host = hosts(record)
    port, listen_port = (address.rpartition(":")[2] for address in (record.advertise_address, record.listen_address))
    is_own = bool(record.advertise_interface) or is_loopback(host)
    if not is_own and record.advertise_name:
        # A DNS name that leads to another address was set up for a NAT or a load balancer.
        return []
    if not is_own:
        problem = f"no interface of this machine has the advertised address {host}"
    elif port != listen_port or not (listen_host == host or ipaddress.ip_address(listen_host).is_unspecified):
        problem = f"the manager does not listen at the advertised address {advertised(record)}"
    else:
        return []
    return [
        f"{problem}. Other nodes can join only if {record.advertise_address} is forwarded to where it listens, "
        f"{record.listen_address}. If it is not, run `flota swarm leave --force`, and init again with an address of "
        f"this machine (`ip -brief address`) and no port, or with the same port in --listen-addr"
    ]


async def join_advice(managers: Iterable[str], interfaces: Interfaces) -> str:
    """Return advice for a failed join if one of the addresses (host:port) is this machine's own, or else ""."""
    for address in managers:
        name = address.rpartition(":")[0].strip("[]")
        for host in await look_up(name):
            if is_loopback(host):
                return f"{name} is this machine's own address. If it is a tunnel's end, start the tunnel. {_FIND}"
            if interface := await interface_with(host, interfaces):
                return f"{name} is this machine's own address (on {interface}). {_advice_for(host)}"
    return ""


def _advice_for(host: str) -> str:
    cause = "Every VirtualBox machine has it. " if host == _NAT_ADDRESS else ""
    return (
        f"{cause}{_FIND}. If that is {host} too, find an address that this machine can reach there with "
        "`ip -brief address`, and init the swarm with it as --advertise-addr"
    )
