"""Probes that tell a late daemon from a dead machine. The machine's kernel answers them, so its daemon need not run.

The leader first opens a TCP connection to the worker's image port. That fails behind a firewall or a NAT, and while no
worker process exists. It therefore also has other nodes send echo requests to the node's tasks, like the indirect
probes of SWIM (Das, Gupta, Motivala, 2002). A refused connection proves nothing, because a firewall may have sent it.
After a graceful stop of the daemon it counts all the same, since the containers are then presumed to run.
"""

import asyncio
from collections.abc import Callable, Mapping
from ipaddress import ip_address

from flota.base.background import cancel
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.reports.availability import is_restarting, runs_without_daemon
from flota.rpc.errors import FlotaError
from flota.specs.networks.node_addresses import node_address
from flota.specs.networks.node_ports import IMAGE_PORT
from flota.v1.checks_pb2 import ProbeTasksRequest, ProbeTasksResponse
from flota.v1.objects_pb2 import Node

_PROBE_TASKS = "/flota.v1.NetworkChecks/ProbeTasks"
# Seconds that the connection gets before other nodes are asked, which costs much more.
_HEAD_START = 0.1


async def answers(calls: NodeCalls, node: Node, indirect: Callable[[], Mapping[str, ProbeTasksRequest]]) -> bool:
    """Whether the node's machine answers. `indirect` returns requests by node id. The caller sets the deadline."""
    probes = [asyncio.create_task(_accepts_connections(node))]
    try:
        await asyncio.wait(probes, timeout=_HEAD_START)
        if probes[0].done() and probes[0].result():
            return True
        probes += (asyncio.create_task(_ask(calls, node_id, request)) for node_id, request in indirect().items())
        for probe in asyncio.as_completed(probes):
            if await probe:
                return True
        return False
    finally:
        await cancel(*probes)


async def _accepts_connections(node: Node) -> bool:
    address = node_address(node.description.data_path_address)
    # Any other address than the one from which the node connects may lead to another machine.
    if not address or address != node_address(node.status.address) or ip_address(address).is_loopback:
        return False
    try:
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, address, IMAGE_PORT)
    except ConnectionRefusedError:
        return is_restarting(node) or runs_without_daemon(node)
    except OSError:
        return False
    transport.close()
    return True


async def _ask(calls: NodeCalls, node_id: str, request: ProbeTasksRequest) -> bool:
    try:
        return (await calls.ask(node_id, _PROBE_TASKS, request, ProbeTasksResponse)).answered
    except FlotaError:
        # That node is unreachable too.
        return False
