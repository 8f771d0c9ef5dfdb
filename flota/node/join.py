"""Creates a cluster, or joins one with a token. Both are atomic: a failure leaves nothing behind.

The exception is a manager whose removal from the Raft group is not confirmed. It stays, because a quorum may need it.
"""

import asyncio
import copy
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from datetime import UTC, datetime
from functools import partial

import grpc.aio
import structlog

from flota.base.background import to_the_end
from flota.base.deadlines import CONNECT_ROUND_TRIPS, RECONNECT_ROUND_TRIPS
from flota.base.processes.port_holders import holder
from flota.manager.ca.external_root import given_root
from flota.manager.ca.join import IssuedIdentity, request_certificate, with_port
from flota.manager.cluster.bootstrap import DEFAULT_DATA_PATH_PORT, first_identity, pool_warnings
from flota.manager.operations.rules import check_cluster_spec, check_pools
from flota.manager.raft.storage import Storage
from flota.node import addresses
from flota.node import record as records
from flota.node.address_advice import init_warnings, join_advice
from flota.node.address_changes import take_addresses
from flota.node.child_config import BootstrapOptions
from flota.node.forced_settings import apply_settings
from flota.node.node import Node
from flota.node.rejoin import rejoin
from flota.rpc.address_race import as_connected
from flota.rpc.channels import node_channel
from flota.rpc.errors import (
    DeadlineExceeded,
    FailedPrecondition,
    FlotaError,
    InvalidArgument,
    Unavailable,
    error_from,
)
from flota.specs.messages.command_lines import shell_words
from flota.specs.messages.error_reasons import Reason
from flota.specs.networks.address_ranges import reported
from flota.v1.ca_pb2 import WithdrawNodeRequest
from flota.v1.ca_pb2_grpc import NodeCaStub
from flota.v1.control_pb2 import GetJoinTokensRequest, GetUnlockKeyRequest
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.dispatcher_pb2 import SessionMessage
from flota.v1.local_pb2 import AgentStatusRequest, InitRequest, InitResponse, JoinRequest, JoinResponse
from flota.v1.local_pb2_grpc import AgentStub
from flota.v1.process_pb2 import NodeRecord
from flota.v1.raft_pb2 import RaftLeaveRequest
from flota.v1.raft_pb2_grpc import RaftMembershipStub
from flota.v1.types_pb2 import NodeAvailability, NodeRole, Peer

_log = structlog.get_logger("node")
ALREADY = 'This node is already part of a swarm. Use "flota swarm leave" to leave this swarm and join another one.'
# Docker's timeout is 20 s. This one is longer, because a joining manager may have to wait for an election.
_LIMIT = 30.0
# The timeout, in seconds, for telling the managers that a join was aborted.
_UNDO_LIMIT = 5.0
# A join opens three connections in turn: to check the token, to get a certificate, and for the session.
_JOIN_ROUND_TRIPS = 3 * CONNECT_ROUND_TRIPS
_STAYS = (
    "The managers may already need this node's vote, so the join continues in the background: "
    "see `flota info`, or run `flota swarm leave`"
)


async def init(node: Node, request: InitRequest) -> InitResponse:
    """Create a cluster with this node. Raises a FlotaError."""
    check_init(request)
    if request.force_new_cluster and node.is_member:
        return await _force_new_cluster(node, request)
    async with entering(node, "init"):
        record = await addresses.new_record(request)
        port = request.data_path_port or DEFAULT_DATA_PATH_PORT
        if found := await asyncio.to_thread(holder, port, "udp"):
            raise FailedPrecondition(f"cannot init: UDP {port} is taken ({found}): choose another by --data-path-port")
        issued, root_key = await asyncio.to_thread(first_identity, request.spec.ca)
        await node.take_identity(issued)
        record.data_path_port = port
        record.managers.add(node_id=issued.node_id, address=record.advertise_address)
        node.record = record
        request.address_ranges[:] = await _address_ranges(node, record)
        request.data_path_address = record.data_path_address
        request.data_path_mtu = addresses.mtu_of(record.data_path_interface)
        node.bootstrap = BootstrapOptions(request, root_key)
        # Start the manager first. A worker that connects too early backs off, which takes longer than starting the two
        # in sequence.
        await node.manager.start(node.manager_config)
        await enter_session(node)
        if request.spec.encryption.auto_lock_managers:
            await node.until_keys_locked()
        answer = await join_instructions(node)
        answer.warnings.extend([*init_warnings(record), *pool_warnings(request)])
        await node.save_record()
        node.bootstrap = None
    _log.info("initialized a swarm", node_id=answer.node_id, address=answer.address)
    return answer


async def join(node: Node, request: JoinRequest) -> JoinResponse:
    """Make this node part of a cluster. Raises a FlotaError."""
    if not request.addresses:
        raise InvalidArgument("no manager's address was given: name one to join through, host[:port]")
    _check_availability(request.availability)
    if node.is_member and not node.operation and (answer := await rejoin(node, request)) is not None:
        return answer
    async with entering(node, "join") as allowance:
        managers = [with_port(address) for address in request.addresses]
        record = await addresses.new_record(request, toward=managers[0])
        record.managers.extend(Peer(address=address) for address in managers)
        record.join_addresses.extend(managers)
        # Finish even if the caller cancels, so that the enrolment can be undone.
        issued = await to_the_end(_enrol(node, request, record))
        allowance.allow_for(issued.round_trip)
        if issued.role == NodeRole.NODE_ROLE_MANAGER:
            # The manager votes before it is ready, and the rollback may need that vote to remove it.
            await node.manager.start(node.manager_config, stop_if_cancelled=False)
        # The session comes last, because with it the node gets tasks and replaces the machine's former node.
        await enter_session(node)
        await asyncio.to_thread(records.adopt_joining, node.paths.record)
    if issued.role != NodeRole.NODE_ROLE_MANAGER:
        node.begin(node.manager.discard_spare())
    role = NodeRole.Name(issued.role).removeprefix("NODE_ROLE_").lower()
    _log.info("joined a swarm", node_id=issued.node_id, role=role, address=record.advertise_address)
    session = node.session or SessionMessage()
    return JoinResponse(
        node_id=issued.node_id,
        role=issued.role,
        replaced_node_id=session.node.replaced_node_id,
        warnings=[*issued.warnings, *session.warnings, *(_of_namesake(session, other) for other in session.namesakes)],
    )


def _of_namesake(session: SessionMessage, other: Peer) -> str:
    return (
        f"the hostname {session.node.description.hostname} is ambiguous: node {other.node_id} at {other.address} "
        "has it too. If this machine replaces that one, run on a manager: "
        f"flota node replace {shell_words(other.node_id, session.node.id)}"
    )


async def _address_ranges(node: Node, record: NodeRecord) -> list[str]:
    """Return this machine's address ranges, plus its data path address in case of NAT. Raises a FlotaError."""
    # Ask the worker, so that the daemon need not import the overlay's modules.
    try:
        status = await AgentStub(node.worker.channel).Status(AgentStatusRequest(with_address_ranges=True))
    except grpc.aio.AioRpcError as error:
        if error.code() != grpc.StatusCode.UNAVAILABLE:
            raise error_from(error) from None
        # The worker will report the ranges with its session, and `doctor` then shows any collisions.
        _log.warning("cannot read this machine's addresses and routes", reason=error.details())
        return reported([record.data_path_address])
    return reported([*status.address_ranges, record.data_path_address])


async def _enrol(node: Node, request: JoinRequest, record: NodeRecord) -> IssuedIdentity:
    """Request and store a node certificate, which makes this machine a member. Raises a FlotaError."""
    managers = [peer.address for peer in record.managers]
    ranges = await _address_ranges(node, record)
    try:
        issued = await request_certificate(request.token, managers, request.availability, ranges)
    except Unavailable as error:
        if advice := await join_advice(managers, addresses.machine_interfaces):
            raise Unavailable(f"{error}. {advice}") from None
        raise
    record.data_path_port = issued.data_path_port
    # Store the record before this node's manager can become a Raft voter. Otherwise a power failure could leave a voter
    # that counts toward the quorum but has forgotten its membership.
    storing = asyncio.create_task(asyncio.to_thread(records.store_joining, node.paths.record, record))
    try:
        await node.take_identity(issued)
        node.record = record
    finally:
        await storing
    return issued


async def enter_session(node: Node) -> None:
    """Send the node's membership to the worker, and wait until the worker has a session. Raises ChildFailed."""
    await node.worker.reconfigure(node.worker_config)
    await node.until_in_session()


async def _force_new_cluster(node: Node, request: InitRequest) -> InitResponse:
    """Create a single-manager cluster from this manager's state, to recover from the permanent loss of the others.

    Raises a FlotaError.
    """
    if node.operation:
        raise _busy(node)
    # Taking the lock also waits for background work, such as a certificate renewal.
    async with node.lock:
        node.require_manager()
        record, identity = node.record, node.identity
        assert record is not None
        assert identity is not None
        before = copy.deepcopy(record)
        changed = copy.deepcopy(record)
        await addresses.change(changed, request)
        record.CopyFrom(changed)
        del record.managers[:]
        record.managers.add(node_id=identity.node_id, address=record.advertise_address)
        # The managers that this node joined through now belong to another cluster.
        del record.join_addresses[:]
        node.operation = "force-new-cluster"
        node.bootstrap = BootstrapOptions(request, b"")
        try:
            await node.manager.start(node.manager_config)
        except BaseException:
            node.bootstrap = None
            record.CopyFrom(before)
            await node.manager.ensure_running(node.manager_config)
            raise
        finally:
            node.bootstrap = None
            node.operation = ""
        await node.save_record()
        if addresses.hosts(record) != addresses.hosts(before) or record.advertise_address != before.advertise_address:
            await take_addresses(node, record)
    await apply_settings(node, request.spec)
    return await join_instructions(node)


async def join_instructions(node: Node) -> InitResponse:
    """The response to Init: join tokens and the unlock key."""
    assert node.record is not None
    assert node.identity is not None
    try:
        control = ControlStub(node.manager.channel)
        answer = await control.GetJoinTokens(GetJoinTokensRequest(), timeout=_LIMIT)
        locking = await control.GetUnlockKey(GetUnlockKeyRequest(), timeout=_LIMIT)
    except grpc.aio.AioRpcError as error:
        raise error_from(error) from None
    return InitResponse(
        node_id=node.identity.node_id,
        tokens=answer.tokens,
        address=addresses.advertised(node.record),
        unlock_key=locking.unlock_key,
    )


def check_init(request: InitRequest) -> None:
    """Validate an init request. Raises InvalidArgument."""
    check_cluster_spec(request.spec)
    if (ca := request.spec.ca).signing_certificate or ca.signing_key:
        given_root(ca.signing_certificate, ca.signing_key, datetime.now(UTC))
    _check_availability(request.availability)
    port = request.data_path_port
    if port and not 1024 <= port <= 49151:
        raise InvalidArgument.of("data path port", port, "1024 to 49151 is allowed, or 0 for 4789")
    check_pools(request.address_pools, request.subnet_length)


def _check_availability(availability: int) -> None:
    if availability not in NodeAvailability.values():
        raise InvalidArgument.of("availability", availability, "allowed are active, pause and drain")


def _busy(node: Node) -> FailedPrecondition:
    return FailedPrecondition(f"this node is busy: a {node.operation or 'change of its role'} is under way")


class Allowance:
    """The time that an init, join or restore gets."""

    def __init__(self) -> None:
        self.round_trip = 0.0
        self._began = asyncio.get_running_loop().time()
        self.timeout = asyncio.timeout(self.seconds)

    @property
    def seconds(self) -> float:
        """The whole time."""
        return _LIMIT + _JOIN_ROUND_TRIPS * self.round_trip

    def allow_for(self, round_trip: float) -> None:
        """Extend the time by the distance to the managers."""
        self.round_trip = round_trip
        if not self.timeout.expired():
            self.timeout.reschedule(self._began + self.seconds)


@asynccontextmanager
async def entering(node: Node, what: str) -> AsyncIterator[Allowance]:
    """Run an init, join or restore exclusively and with a timeout. Any failure in the block is rolled back."""
    if node.lock.locked():
        raise (
            FailedPrecondition(ALREADY, reason=Reason.WRONG_SWARM_STATE)
            if node.is_member and not node.operation
            else _busy(node)
        )
    async with node.lock:
        if node.is_member:
            raise FailedPrecondition(ALREADY, reason=Reason.WRONG_SWARM_STATE)
        node.operation = what
        allowance = Allowance()
        try:
            async with allowance.timeout:
                await node.worker.until_tried()
                if not node.worker.running:
                    raise FailedPrecondition(f"cannot {what}: the worker process does not run: {node.worker.error}")
                yield allowance
        except BaseException as failure:  # noqa: BLE001 - raised again, with a message for users
            reason = _reason(node, what, failure, allowance.seconds)
            await node.finish(_undo(node, _UNDO_LIMIT + RECONNECT_ROUND_TRIPS * allowance.round_trip))
            if node.is_member and isinstance(reason, FlotaError):
                raise FailedPrecondition(f"{reason}. {_STAYS}") from None
            raise reason from None
        finally:
            node.operation = ""


def _reason(node: Node, what: str, failure: BaseException, limit: float) -> BaseException:
    """Return the error for the caller. Call this before the rollback changes the node's state."""
    if isinstance(failure, BaseExceptionGroup):
        found = next((one for one in failure.exceptions if isinstance(one, FlotaError | OSError)), None)
        failure = found or failure.exceptions[0]
    if isinstance(failure, TimeoutError):
        words = f"cannot {what}: this node did not become part of the swarm within {limit:g} s"
        if node.identity is None:
            lacking = "it has no certificate yet"
        elif node.is_manager and (node.manager.error or not node.manager.running):
            lacking = node.manager.error or "its manager process is still starting"
        elif not node.worker.running:
            lacking = node.worker.error or "its worker process is still starting"
        else:
            lacking = "its worker has no session with a manager"
        return DeadlineExceeded(f"{words}: {lacking}")
    if isinstance(failure, OSError):
        return FailedPrecondition(f"cannot {what}: {failure}")
    return failure


async def _undo(node: Node, limit: float) -> None:
    """Roll back a partial init or join, locally and in the cluster."""
    was_known = node.identity is not None
    bootstrap, node.bootstrap = node.bootstrap, None
    if was_known and bootstrap is None:
        await _withdraw(node, limit, from_cluster=False)
    await node.manager.stop()
    if was_known and bootstrap is None:
        has_left = await _withdraw(node, limit, from_cluster=True)
        if not has_left and Storage.is_of_a_member(node.paths.raft):
            _log.warning("the join continues, because the managers have not confirmed its rollback")
            await node.manager.ensure_running(node.manager_config)
            await asyncio.to_thread(records.adopt_joining, node.paths.record)
            await node.worker.ensure_running(node.worker_config)
            return
    if was_known:
        await node.worker.stop()
    node.forget()
    await asyncio.to_thread(records.remove, node.paths.record)
    await node.forget_files()
    if was_known:
        await node.run_outside_cluster()


async def _withdraw(node: Node, limit: float, from_cluster: bool) -> bool:
    """Leave the Raft group and, with `from_cluster`, the cluster. Return whether the node is surely out of the group.

    Call this without `from_cluster` before the local manager stops: in a Raft group of two, removing a member needs
    both votes. Set `from_cluster` only after the manager has stopped, so that the manager cannot rejoin the group.
    """
    identity = node.identity
    assert identity is not None
    has_left = False
    with suppress(TimeoutError):
        channels = as_connected(node.other_managers(), partial(node_channel, identity))
        async with aclosing(channels), asyncio.timeout(limit):
            async for address, channel in channels:
                try:
                    if identity.is_manager:
                        await RaftMembershipStub(channel).Leave(RaftLeaveRequest(node_id=identity.node_id))
                    has_left = True
                    if from_cluster:
                        await NodeCaStub(channel).WithdrawNode(WithdrawNodeRequest())
                    break
                except grpc.aio.AioRpcError as error:
                    _log.info("cannot undo a join", manager=address, reason=error.details())
                    # A node loses a manager's rights only after it has left the group.
                    has_left |= error.code() == grpc.StatusCode.PERMISSION_DENIED
    return has_left
