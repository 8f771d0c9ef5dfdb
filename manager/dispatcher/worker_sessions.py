"""Opens and ends the workers' sessions, and streams their messages (session_contents.py)."""

import asyncio
import copy
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from flota.base.deadlines import RESTART_TIMEOUT
from flota.manager.clocks.clock import Clock, seconds
from flota.manager.dispatcher.heartbeats import Heartbeats
from flota.manager.dispatcher.identity.clones import Clones, Machine
from flota.manager.dispatcher.identity.duplicate_hostnames import Namesakes, is_new
from flota.manager.dispatcher.liveness.presence import TOLD_WITHIN, Presence
from flota.manager.dispatcher.liveness.round_trips import MIN_STORED_MS
from flota.manager.dispatcher.metrics import REGISTRATIONS
from flota.manager.dispatcher.node_writer import NodeWriter, StatusChange
from flota.manager.dispatcher.session import Session
from flota.manager.dispatcher.session_contents import SessionContents
from flota.manager.reports.availability import is_restarting
from flota.manager.store import Event, Store
from flota.rpc.auth.callers import Caller
from flota.rpc.errors import FailedPrecondition, FlotaError, NotFound
from flota.specs import features
from flota.specs.networks.ip_versions import mismatch_at_join
from flota.specs.networks.node_addresses import node_address
from flota.specs.networks.required_tunnels import cuts_at
from flota.v1.dispatcher_pb2 import SessionMessage, SessionRequest
from flota.v1.objects_pb2 import Cluster, Node, NodeDescription
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import NodeRole, NodeState

# The number of sessions to end per event loop iteration.
_ENDED_AT_ONCE = 32


class WorkerSessions:
    """The sessions of one term. The owner runs `namesakes`, and calls `end`."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        presence: Presence,
        nodes: NodeWriter,
        heartbeats: Heartbeats,
        contents: SessionContents,
        own_node_id: str,
        may_be_apart: Callable[[Node], bool],
    ) -> None:
        """`may_be_apart` tells cheaply whether a node may lack a path to others."""
        self._store, self._clock, self._presence, self._nodes = store, clock, presence, nodes
        self._heartbeats, self._contents = heartbeats, contents
        self._own_node_id, self._may_be_apart = own_node_id, may_be_apart
        self._time = asyncio.get_running_loop().time
        self._clones = Clones()
        self.namesakes = Namesakes(store, clock)
        # When each manager with a session got its current address, in wall seconds.
        self._moved_at: dict[str, int] = {}
        self._has_ended = False

    def end(self, error: FlotaError) -> None:
        """End all sessions with `error`. With many workers, this takes several event loop iterations."""
        self._has_ended = True
        self._end_some(deque(self._presence.sessions()), error)

    def _end_some(self, sessions: deque[Session], error: FlotaError) -> None:
        """End sessions in batches: 5,000 at once would keep this manager from answering Raft for a second."""
        for _ in range(min(_ENDED_AT_ONCE, len(sessions))):
            sessions.popleft().end(error)
        if sessions:
            asyncio.get_running_loop().call_soon(self._end_some, sessions, error)

    @contextmanager
    def keeps_waiting(self, node_id: str) -> Iterator[None]:
        """Keep the node from being marked DOWN during the block, in which its session request waits for consensus."""
        began = self._time()
        self._presence.begin_wait(node_id)
        try:
            yield
        finally:
            self._presence.end_wait(node_id, began, self._time())

    def open(self, caller: Caller, request: SessionRequest) -> Session:
        """Register the caller. Raises NotFound, ResourceExhausted, FailedPrecondition, and errors of `Clones.check`."""
        node = self._store.nodes.get(caller.node_id)
        if node is None:
            raise NotFound(f"node {caller.node_id} is not part of this cluster (any longer)")
        self.check_managers()
        self._heartbeats.resume()
        machine = Machine.of(request.description)
        address = _address_of(caller, node, request.description)
        self._check_claim(node, machine, address)
        if features.is_too_old(request.description.engine.version):
            raise self._refuse_release(node, request.description)
        session, replaced = self._presence.open(node.id, request.session_id, self._time())
        session.machine = machine
        if node.role == NodeRole.NODE_ROLE_MANAGER:
            self._moved_at[node.id] = request.description.moved_at
            left = min(self._moved_at.values()) + TOLD_WITHIN - self._clock.now()
            self._presence.wait_for_reconnects(self._time() + min(left, TOLD_WITHIN))
        if replaced is not None:
            if replaced.id == session.id and replaced.outbox is not None:
                session.outbox, replaced.outbox = replaced.outbox, None
            replaced.end(FailedPrecondition("another session of this node took this one's place"))
        description = request.description if request.HasField("description") else None
        change = StatusChange(NodeState.NODE_STATE_READY, "", description, address or None)
        if request.HasField("awake"):
            change = replace(change, awake_since=self._clock.now() - request.awake.seconds - request.awake.nanos / 1e9)
        self._heartbeats.round_trips.report(node.id, request.round_trip_ms)
        if request.round_trip_ms < MIN_STORED_MS:
            change = replace(change, round_trip_ms=0)
        self._nodes.want(node.id, change)
        REGISTRATIONS.inc()
        return session

    def _refuse_release(self, node: Node, told: NodeDescription) -> FlotaError:
        """Keep a node that is too old DISCONNECTED while it asks for sessions. Its tasks and volumes then stay."""
        version, now = told.engine.version, self._clock.now()
        reason = f"flota {version} is too old for this swarm, which needs {features.OLDEST_RELEASE} or later"
        if (session := self._presence.refuse(node.id, self._time())) is not None:
            session.end(FailedPrecondition(reason))
        description = copy.deepcopy(node.description if node.description.engine.version else told)
        description.engine.version, description.shutting_down = version, False
        is_stored = is_restarting(node) and description == node.description
        if not is_stored or seconds(node.status.back_by) < now + RESTART_TIMEOUT / 2:
            change = StatusChange(NodeState.NODE_STATE_DISCONNECTED, reason, description, back_by=now + RESTART_TIMEOUT)
            self._nodes.want(node.id, change)
        return FailedPrecondition(f"{reason}: run systemctl stop flota-handover flota, and install the swarm's release")

    def _check_claim(self, node: Node, machine: Machine, seen: str) -> None:
        is_ready = self._presence.state(node.id) == NodeState.NODE_STATE_READY
        live, now = self._presence.current(node.id) if is_ready else None, self._time()
        # The leader's own node cannot be a clone unless another machine holds its session.
        if live is not None or node.id != self._own_node_id:
            overdue = self._presence.is_overdue(node.id, now)
            self._clones.check(node, machine, seen, live, overdue, now, self._clock.now())

    def report_clone(self, caller: Caller) -> None:
        """Record that the caller has detected that it is a clone."""
        if self._store.nodes.get(caller.node_id) is not None:
            self._clones.report(caller.node_id, caller.address, self._time())

    def clones(self, node_id: str) -> list[str]:
        """Addresses of machines that run a copy of the node's disk."""
        return self._clones.of(node_id, self._time())

    async def messages(self, session: Session) -> AsyncIterator[SessionMessage]:
        """Yield the session's messages. Raises the error that the session ends with."""
        with self.keeps_waiting(session.node_id):
            await self._nodes.written(session.node_id)
            namesakes = await self.namesakes.welcome(session.node_id)
        warnings = self._warnings_at_join(session.node_id)
        sent: SessionMessage | None = None
        while session.is_open():
            node = self._store.nodes.get(session.node_id)
            if node is not None and (sent is None or self._contents.is_outdated(sent, node)):
                sent = self._contents.message(session.id, node)
                sent.MergeFrom(SessionMessage(namesakes=namesakes, warnings=warnings, leader_id=self._own_node_id))
                yield sent
                session.managers = list(sent.managers)
            await session.notified()

    def _warnings_at_join(self, node_id: str) -> list[str]:
        node = self._store.nodes.get(node_id)
        if node is None or not is_new(node, self._clock.now()):
            return []
        if found := mismatch_at_join(node, self._store.nodes):
            return [f"{found.cause}; {found.remedy}"]
        # `cuts_at` reads all nodes, and many may join at once.
        if not self._may_be_apart(node):
            return []
        tunnels = (self._store.cluster or Cluster()).spec.node_tunnels
        return [f"{cut.cause}; {cut.remedy}" for cut in cuts_at(node_id, self._store.nodes, tunnels)]

    def close(self, session: Session) -> None:
        """Record that the session's stream was closed, by either side."""
        if not self._has_ended:
            self._heartbeats.resume()
            self._presence.detach(session, self._time())

    def leave(self, node_id: str, session_id: str) -> None:
        """End the node's session permanently, at its request. Raises FailedPrecondition."""
        session = self._presence.session(node_id, session_id)
        self._presence.end_session(session)
        session.end(None)

    async def announce_restart(self, node_id: str, session_id: str) -> None:
        """Store that the node's worker stops while its containers keep running. Raises FailedPrecondition."""
        session = self._presence.session(node_id, session_id)
        self._presence.announce_restart(session, self._time())
        session.end(None)
        reason = "its daemon stopped in order; its containers run on"
        back_by = self._clock.now() + RESTART_TIMEOUT
        self._nodes.want(node_id, StatusChange(NodeState.NODE_STATE_DISCONNECTED, reason, back_by=back_by))
        await self._nodes.written(node_id)

    def knows_managers(self, node_id: str) -> bool:
        """Whether the node's worker has received the current list of managers. False if it has no session."""
        self.check_managers()
        session = self._presence.current(node_id)
        return session is not None and session.managers == self._contents.managers

    def check_managers(self) -> None:
        """Notify workers if the managers have changed. A worker can fail over only to managers that it knows."""
        if self._contents.refresh():
            self.notify_all()

    def notify_all(self) -> None:
        """Wake every session's stream, which may have a message to send."""
        for session in self._presence.sessions():
            session.notify()

    def expect(self, node_id: str) -> None:
        """Give a node that this leader does not know yet time to open a session."""
        if self._presence.expect(node_id, self._time()):
            self._nodes.want(node_id, StatusChange(NodeState.NODE_STATE_UNKNOWN, "no contact since the leader changed"))

    def note(self, node: Node, event: Event) -> None:
        """Handle a change of a stored node."""
        if event.kind == StoreAction.KIND_REMOVE or node.role != NodeRole.NODE_ROLE_MANAGER:
            self._moved_at.pop(node.id, None)
        if event.kind == StoreAction.KIND_REMOVE:
            self._clones.forget(node.id)
            self._heartbeats.forget(node.id)
            if (session := self._presence.forget(node.id)) is not None:
                session.end(NotFound(f"node {node.id} was removed from this cluster"))
        elif event.kind == StoreAction.KIND_CREATE:
            self._heartbeats.resume()
            self.expect(node.id)
        elif (session := self._presence.current(node.id)) is not None:
            session.notify()
        elif node.status.state == NodeState.NODE_STATE_DOWN:
            self.namesakes.went_down(node)


def _address_of(caller: Caller, node: Node, description: NodeDescription) -> str:
    """Return the node's address as managers see it. Avoid loopback, over which a manager's own worker may connect."""
    address = caller.address
    if address.startswith("127.") or address in ("", "::1"):
        advertised = node.manager_status.address.rpartition(":")[0].strip("[]")
        # A manager may advertise a DNS name, which Debian resolves to loopback on the machine itself.
        own = node_address(advertised) or node_address(description.data_path_address)
        return own if advertised and own else address
    return address
