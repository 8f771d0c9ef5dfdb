"""Makes all nodes delete the archived logs of a service, a stack or a task (`flota logs --purge`)."""

import asyncio

from flota.manager.access.permissions import listed
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.store import Store
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import FlotaError, InvalidArgument, PermissionDenied
from flota.specs.messages.error_reasons import Reason
from flota.specs.nodes.node_names import node_name
from flota.v1.logs_pb2 import LogSelector, PurgeLogsResponse, PurgeNodeLogsRequest
from flota.v1.objects_pb2 import Node

_PURGE = "/flota.v1.Agent/PurgeLogs"
# Seconds for one node to answer, and how many are asked at the same time.
_LIMIT, _AT_ONCE = 30.0, 50


async def purge_logs(selector: LogSelector, caller: Caller, store: Store, nodes: NodeCalls) -> PurgeLogsResponse:
    """Purge logs on all nodes, and return the totals. Raises InvalidArgument, PermissionDenied.

    Only the nodes still know the stack of a removed service, so the nodes restrict the purge to the caller's stacks.
    """
    name = selector.service_name or selector.stack or selector.task_name
    if not name or selector.service_ids or selector.task_ids:
        raise InvalidArgument("logs are purged by the name of a service, a stack or a task, without ids")
    request = PurgeNodeLogsRequest(selector=selector, only_stacks=sorted(caller.stacks))
    total, turns = PurgeLogsResponse(), asyncio.Semaphore(_AT_ONCE)

    async def ask(node: Node) -> None:
        try:
            async with turns, asyncio.timeout(_LIMIT):
                answer = await nodes.ask(node.id, _PURGE, request, PurgeLogsResponse)
        except (FlotaError, TimeoutError) as error:
            total.failed_nodes[node_name(node)] = str(error) or f"no answer for {_LIMIT:g} s"
            return
        total.deleted += answer.deleted
        total.bytes += answer.bytes
        total.of_other_stacks += answer.of_other_stacks
        total.not_archived += answer.not_archived

    await store.catch_up()
    await asyncio.gather(*map(ask, store.nodes))
    if total.of_other_stacks and not total.deleted:
        own = listed(caller.stacks)
        raise PermissionDenied(
            f"user {caller.user} may change only {own}: the archived logs of {name} are not of it",
            reason=Reason.OTHER_STACK,
        )
    return total
