"""Refuses to deploy a stack that Docker runs again (flota/specs/volumes/hand_backs.py)."""

import asyncio
from contextlib import suppress

from flota.manager.access.permissions import may_change
from flota.manager.operations.operation import Operations
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, FlotaError
from flota.specs.nodes.node_names import node_name
from flota.specs.volumes import hand_backs
from flota.v1.objects_pb2 import Node


async def check_not_handed_back(operations: Operations, stack: str) -> None:
    """Raise FailedPrecondition if a node's Docker runs the stack after a hand-back. Unreachable nodes are skipped."""
    store, runs_project = operations.store, operations.docker_runs_project
    if not stack or runs_project is None or not may_change(current_caller(), stack):
        return
    running: list[str] = []

    async def ask(node: Node) -> None:
        with suppress(FlotaError, TimeoutError):
            async with asyncio.timeout(hand_backs.TIMEOUT):
                if await runs_project(node.id, stack):
                    running.append(node_name(node))

    nodes = hand_backs.nodes_to_ask(store.nodes, stack, has_services=bool(store.services.count("stack", stack)))
    await asyncio.gather(*map(ask, nodes))
    if running:
        raise FailedPrecondition(hand_backs.refusal(stack, min(running)))
