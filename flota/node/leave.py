"""Leaves a cluster.

A manager is first demoted, as by `node demote`: it leaves the Raft group, unless that would break the quorum. Then the
node's tasks stop, with their signal and grace period even in a forced leave. Finally the membership files are removed,
node.json first, so that after a power failure the machine is either still a member or cleans up at its next start.
"""

import asyncio
from collections.abc import Iterable
from contextlib import aclosing
from functools import partial

import grpc
import grpc.aio
import structlog

from flota.node import record as records
from flota.node.node import Node
from flota.node.rejoin import worker_status
from flota.rpc.address_race import as_connected
from flota.rpc.channels import node_channel
from flota.rpc.errors import FailedPrecondition, FlotaError, OutOfSequence, Unavailable, error_from
from flota.specs.messages.error_reasons import Reason
from flota.v1.control_pb2 import GetNodeRequest, ListNodesRequest, UpdateNodeRequest
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.local_pb2 import ListLocalTasksRequest, RemoveAllTasksRequest
from flota.v1.local_pb2_grpc import AgentStub
from flota.v1.objects_pb2 import ManagerStatus
from flota.v1.objects_pb2 import Node as NodeObject
from flota.v1.types_pb2 import NodeRole

_log = structlog.get_logger("node")
# The demotion timeout in seconds. It covers a leadership transfer, a Raft membership change, and the role update.
_DEMOTION_LIMIT = 15.0
_CALL = 5.0
# Seconds for removing all tasks, in addition to their grace periods. This also covers the default grace period.
_CLEAN_UP = 40.0
_POLL_INTERVAL = 0.05
_ATTEMPTS = 5

# Docker's error messages, with the safe way added.
_MANAGER = "You are attempting to leave the swarm on a node that is participating as a manager. "
_LAST = (
    "Removing the last manager erases all current state of a swarm. "
    "To keep the swarm, promote another node and drain this one first. Use `--force` to ignore this message."
)
_QUORUM = (
    "Removing this node leaves {left} managers out of {all}. Without a Raft quorum your swarm will be inaccessible. "
)
_UNSURE = "Doing so may lose the consensus of your cluster ({reason}). "
_FORCE = (
    "Start the managers that are down, and drain this node first. "
    "The only way to restore a swarm that has lost consensus is to reinitialize it with `--force-new-cluster`. "
    "Use `--force` to suppress this message."
)


async def leave(node: Node, force: bool) -> None:
    """Leave the cluster. With `force`, leave even if the remaining managers lose their quorum. Raises a FlotaError."""
    if not node.is_member:
        raise FailedPrecondition("This node is not part of a swarm", reason=Reason.WRONG_SWARM_STATE)
    if node.operation:
        raise FailedPrecondition(f"this node is busy: a {node.operation} is under way")
    async with node.lock:
        if not node.is_member:
            raise FailedPrecondition("This node is not part of a swarm", reason=Reason.WRONG_SWARM_STATE)
        if node.membership_error and node.clone is None and not force:
            raise FailedPrecondition(node.membership_error)
        node.operation = "leave"
        try:
            if node.is_manager:
                await _demote_or_fail(node, force)
            # From here on the work is completed even if the caller cancels.
            await node.finish(_leave(node, force))
        finally:
            node.operation = ""
    _log.info("left the swarm")


async def _leave(node: Node, force: bool) -> None:
    await node.manager.stop()
    try:
        if node.worker.running:
            limit = await _stop_limit(node) if force else None
            await AgentStub(node.worker.channel).RemoveAllTasks(RemoveAllTasksRequest(force=force), timeout=limit)
    except (grpc.aio.AioRpcError, FlotaError) as error:
        if isinstance(error, grpc.aio.AioRpcError) and error.code() == grpc.StatusCode.FAILED_PRECONDITION:
            raise error_from(error) from None
        # The next worker starts without a cluster, and removes any tasks that it finds.
        reason = error.details() if isinstance(error, grpc.aio.AioRpcError) else str(error)
        _log.warning("the worker did not remove its tasks", reason=reason)
        await node.worker.stop()
    await asyncio.to_thread(records.remove, node.paths.record)
    node.forget()
    await node.run_outside_cluster()
    await node.forget_files()


async def _stop_limit(node: Node) -> float:
    """Return the timeout for stopping all tasks, so that a forced leave ends even if the worker hangs."""
    tasks = (await AgentStub(node.worker.channel).ListTasks(ListLocalTasksRequest(), timeout=_CLEAN_UP)).tasks
    # Allow two grace periods, because tasks stop in two phases: first those that write to mounts, then the others.
    return _CLEAN_UP + 2 * max((task.spec.container.stop_grace_period.ToSeconds() for task in tasks), default=0)


async def _demote_or_fail(node: Node, force: bool) -> None:
    """Demote this node to a worker. Raises FailedPrecondition on failure, unless `force` is set."""
    if node.manager_removed or (await worker_status(node)).removed:
        return
    try:
        async with asyncio.timeout(_DEMOTION_LIMIT):
            await _demote(node)
    except TimeoutError:
        _fail_unless_forced(node, force, f"this node was not taken out of the managers within {_DEMOTION_LIMIT:g} s")
    except grpc.aio.AioRpcError as error:
        _fail_unless_forced(node, force, error.details() or error.code().name)
    except Unavailable as error:
        _fail_unless_forced(node, force, str(error))
    except FailedPrecondition as error:
        if not force:
            raise
        _log.warning("leaving without being demoted first", reason=str(error))


def _fail_unless_forced(node: Node, force: bool, reason: str) -> None:
    if not force and not node.manager_removed:
        raise FailedPrecondition(f"{_MANAGER}{_UNSURE.format(reason=reason)}{_FORCE}", reason=Reason.WRONG_SWARM_STATE)
    _log.warning("leaving without being demoted first", reason=reason)


async def _demote(node: Node) -> None:
    identity = node.identity
    assert identity is not None
    control = ControlStub(await node.manager.channel_within(_CALL))
    nodes = (await control.ListNodes(ListNodesRequest(), timeout=_CALL)).nodes
    refusal = check_departure(identity.node_id, nodes)
    if refusal:
        raise FailedPrecondition(refusal, reason=Reason.WRONG_SWARM_STATE)
    for attempt in range(_ATTEMPTS):
        known = (await control.GetNode(GetNodeRequest(node_id=identity.node_id), timeout=_CALL)).node
        if known.spec.desired_role == NodeRole.NODE_ROLE_WORKER:
            break
        request = UpdateNodeRequest(node_id=known.id, version=known.meta.version, spec=known.spec)
        request.spec.desired_role = NodeRole.NODE_ROLE_WORKER
        try:
            await control.UpdateNode(request, timeout=_CALL)
            break
        except grpc.aio.AioRpcError as error:
            if attempt == _ATTEMPTS - 1 or not isinstance(error_from(error), OutOfSequence):
                raise
    # Ask the other managers: our own has left the group by the time the role changes.
    others = [peer.manager_status.address for peer in nodes if peer.id != identity.node_id]
    while True:
        if await _is_worker(node, [address for address in others if address]):
            return
        await asyncio.sleep(_POLL_INTERVAL)


async def _is_worker(node: Node, managers: Iterable[str]) -> bool:
    identity = node.identity
    assert identity is not None
    async with aclosing(as_connected(managers, partial(node_channel, identity))) as channels:
        async for address, channel in channels:
            try:
                request = GetNodeRequest(node_id=identity.node_id)
                known = (await ControlStub(channel).GetNode(request, timeout=_CALL)).node
                return known.role == NodeRole.NODE_ROLE_WORKER
            except grpc.aio.AioRpcError as error:
                if error.code() == grpc.StatusCode.PERMISSION_DENIED:
                    # Only managers may call GetNode, so this node is no longer one.
                    return True
                _log.debug("a manager does not say what we are", manager=address, reason=error.details())
    return False


def check_departure(node_id: str, nodes: Iterable[NodeObject]) -> str:
    """Return Docker's error for a manager that should not leave, or "" if the others keep a quorum. Pure."""
    managers = [one for one in nodes if one.HasField("manager_status") and one.manager_status.raft_id]
    rest = [one for one in managers if one.id != node_id]
    if not rest:
        return f"{_MANAGER}{_LAST}"
    reachable = [one for one in rest if one.manager_status.reachability == ManagerStatus.REACHABILITY_REACHABLE]
    if len(reachable) < len(rest) // 2 + 1:
        return f"{_MANAGER}{_QUORUM.format(left=len(reachable), all=len(managers))}{_FORCE}"
    return ""
