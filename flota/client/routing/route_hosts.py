"""Checks that the hosts of new routes resolve to the swarm's nodes, so that clients reach the reverse proxy."""

import asyncio
import ipaddress
import socket
import threading
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress

import grpc.aio

from flota.client.session import Session
from flota.v1.routes_pb2 import HttpRoute
lazy from flota.v1.control_pb2 import GetClusterRequest, ListNodesRequest

# Timeout in seconds for resolving all names.
_LIMIT = 2.0
# Resolves a host to its addresses. Raises OSError if there are none.
type LookUp = Callable[[str], Collection[str]]


def look_up(host: str) -> set[str]:
    """Resolve a host with the system resolver."""
    return {str(found[4][0]) for found in socket.getaddrinfo(host, 443, type=socket.SOCK_STREAM)}


async def host_warnings(
    session: Session, routes: Iterable[HttpRoute], former: Iterable[HttpRoute], look_up: LookUp
) -> list[str]:
    """Return a warning for each host that is not in `former` and resolves to no node. Wildcards are skipped."""
    known = {route.host for route in former}
    hosts = sorted({route.host for route in routes if route.host and "*" not in route.host} - known)
    if not hosts:
        return []
    try:
        nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    except grpc.aio.AioRpcError:
        # Users without the right to list nodes can still create services.
        return []
    own = {_plain(address) for node in nodes for address in (node.status.address, node.description.data_path_address)}
    own |= {_plain(one.partition("/")[0]) for one in cluster.spec.floating_addresses}
    found = await asyncio.gather(*(_addresses(host, look_up) for host in hosts))
    return [
        f"{host} resolves to {', '.join(sorted(addresses))}, no node of this swarm: requests come only if they are "
        "passed on from there"
        if addresses
        else f"{host} does not resolve here yet: point it at one or more nodes"
        for host, addresses in zip(hosts, found, strict=True)
        if not {_plain(address) for address in addresses} & own
    ]


async def _addresses(host: str, look_up: LookUp) -> Collection[str]:
    """Resolve a host in a daemon thread, which cannot delay the program's exit. Return nothing on a timeout."""
    loop = asyncio.get_running_loop()
    answer: asyncio.Future[Collection[str]] = loop.create_future()

    def give(addresses: Collection[str]) -> None:
        if not answer.done():
            answer.set_result(addresses)

    def work() -> None:
        addresses: Collection[str] = ()
        # An invalid hostname raises UnicodeError.
        with suppress(OSError, UnicodeError):
            addresses = look_up(host)
        # The event loop may be closed by now.
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(give, addresses)

    threading.Thread(target=work, name=f"look up {host}", daemon=True).start()
    with suppress(TimeoutError):
        async with asyncio.timeout(_LIMIT):
            return await answer
    return ()


def _plain(address: str) -> str:
    """Normalize an address for comparison, because an IPv6 address has many spellings."""
    try:
        return str(ipaddress.ip_address(address.partition("%")[0]))
    except ValueError:
        return address
