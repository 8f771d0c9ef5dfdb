"""The Dispatcher service on the leader. It passes each RPC to the current term's state (term.py)."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from random import Random
from typing import Any

from flota.manager.clocks.clock import Clock
from flota.manager.dispatcher.images.grants import is_granted
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.dispatcher.images.needed import NeededImages, raise_checkpoint
from flota.manager.dispatcher.images.registry_auth import Helpers
from flota.manager.dispatcher.liveness.late_nodes import Probe
from flota.manager.dispatcher.outbox import fragments
from flota.manager.dispatcher.reports import ReportStream, heartbeat_response
from flota.manager.dispatcher.term import Term
from flota.manager.homes.placement import replaced_volumes
from flota.manager.homes.placement.users import services_naming, writers_of_copies
from flota.manager.operations.in_use import described, uses_of_image
from flota.manager.store import Store
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import Unavailable, Unsupported
from flota.v1 import dispatcher_pb2_grpc
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.dispatcher_pb2 import (
    AnnounceRestartRequest,
    AnnounceRestartResponse,
    AssignmentsMessage,
    AssignmentsRequest,
    AttachNetworkRequest,
    AttachNetworkResponse,
    EndSessionRequest,
    EndSessionResponse,
    GetKeptVolumesRequest,
    GetKeptVolumesResponse,
    GetRegistryAuthRequest,
    GetRegistryAuthResponse,
    GetVolumeUsersRequest,
    GetVolumeUsersResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    ReportAnswer,
    ReportCloneRequest,
    ReportCloneResponse,
    SessionMessage,
    SessionRequest,
    TellSilentNodesRequest,
    TellSilentNodesResponse,
    WorkerReport,
)
from flota.v1.images_pb2 import (
    ClaimLayerRequest,
    ClaimLayerResponse,
    GetImageAccessRequest,
    GetImageAccessResponse,
    GetImageHoldersRequest,
    GetImageHoldersResponse,
    GetNeededImagesRequest,
    GetNeededImagesResponse,
    RaiseImageCheckpointRequest,
    RaiseImageCheckpointResponse,
    RecordRemovedImagesRequest,
    RecordRemovedImagesResponse,
)
from flota.v1.objects_pb2 import Node, NodeUsage
from flota.v1.types_pb2 import NodeState, Peer


class Dispatcher(dispatcher_pb2_grpc.DispatcherServicer):
    """The gRPC servicer. RPCs fail with Unavailable unless `run` is running, which it must while this manager leads."""

    name = "dispatcher"

    def __init__(
        self,
        store: Store,
        clock: Clock,
        rng: Random,
        managers: Callable[[], list[Peer]],
        root_ca: Callable[[], bytes],
        own_node_id: str = "",
        credential_helpers: Mapping[str, str] | None = None,
        unreachable: Callable[[], Collection[str]] = tuple,
        probe: Probe | None = None,
        kept_volumes: Callable[[str, Sequence[str]], Awaitable[Mapping[str, str]]] | None = None,
    ) -> None:
        """`managers` returns the addresses that workers may connect to, and `root_ca` the PEM roots they must trust.

        `unreachable` returns the node ids of unreachable managers. For `credential_helpers`, see registry_auth.py.
        Without `probe`, only heartbeats show that a node is alive. `kept_volumes` answers GetKeptVolumes.
        """
        self._store = store
        self._clock = clock
        self._kept_volumes = kept_volumes
        self._helpers = Helpers(credential_helpers or {})
        self._needed_images = NeededImages(store)
        self._make_term = partial(Term, store, clock, rng, managers, root_ca, own_node_id, unreachable, probe)
        self._term: Term | None = None

    async def run(self) -> None:
        """Runs until cancelled; then all sessions end with Unavailable."""
        self._term = term = self._make_term()
        try:
            await term.run()
        finally:
            self._term = None
            term.end(Unavailable("this manager does not lead any longer: try again"))
            await self._helpers.close()

    def managers_changed(self) -> None:
        """Handle a change of the Raft membership, which causes no store event."""
        if self._term is not None:
            self._term.sessions.check_managers()

    def knows_managers(self, node_id: str) -> bool:
        """Whether the node's worker has received the current list of managers. False if that is unknown."""
        return self._term is not None and self._term.sessions.knows_managers(node_id)

    def usage(self, node_id: str) -> NodeUsage | None:
        """Return the node's last reported resource usage, if any."""
        return self._term.heartbeats.usage.get(node_id) if self._term is not None else None

    async def refresh_usage(self) -> None:
        """Call this before `usage`, because a swarm's only node sends no regular heartbeats."""
        if self._term is not None:
            await self._term.heartbeats.refresh_usage()

    def clones(self, node_id: str) -> list[str]:
        """Addresses of machines that run a copy of the node's disk, as far as this leader knows."""
        return self._term.sessions.clones(node_id) if self._term is not None else []

    def image_holders(self) -> ImageHolders | None:
        """Which nodes have which images; None while this manager does not lead."""
        return self._term.images.holders if self._term is not None else None

    def missing_standby_images(self) -> Mapping[tuple[str, str], str] | None:
        """See `ImageHolders.missing_on_standbys`."""
        return self._term.images.holders.missing_on_standbys if self._term is not None else None

    def is_image_lost(self, reference: str) -> bool:
        """Whether the image is missing from all nodes that are not down. False while that is uncertain."""
        alive = (node.id for node in self._store.nodes if node.status.state != NodeState.NODE_STATE_DOWN)
        return self._term is not None and self._term.images.holders.is_lost(reference, alive)

    async def credentials(self, image: str) -> str:
        """X-Registry-Auth for the registry of an image; empty without a helper. Raises Unavailable."""
        return await self._helpers.credentials(image)

    def _now(self) -> Term:
        if self._term is None:
            raise Unavailable("this manager does not lead: try again")
        return self._term

    async def _fresh(self) -> Term:
        """Return the term once the store is up to date. A stale leader would make nodes stop tasks that should run."""
        await self._store.catch_up()
        return self._now()

    async def Session(self, request: SessionRequest, context: Any) -> AsyncIterator[SessionMessage]:
        """Open a worker's session and stream its messages.

        Raises Unavailable, NotFound (the node was removed), ResourceExhausted, FailedPrecondition (the session has
        ended), AlreadyExists (the caller is a clone).
        """
        caller = current_caller()
        with self._term.sessions.keeps_waiting(caller.node_id) if self._term is not None else nullcontext():
            term = await self._fresh()
        session = term.sessions.open(caller, request)
        try:
            async for message in term.sessions.messages(session):
                yield message
        finally:
            term.sessions.close(session)

    async def ReportClone(self, request: ReportCloneRequest, context: Any) -> ReportCloneResponse:
        """Raises Unavailable."""
        self._now().sessions.report_clone(current_caller())
        return ReportCloneResponse()

    def silent(self, node_id: str, seconds: float) -> None:
        """Record that a node's connection has been idle for `seconds`. Ignored unless this manager leads."""
        if self._term is not None:
            self._term.heartbeats.silent(node_id, seconds)

    async def TellSilentNodes(self, request: TellSilentNodesRequest, context: Any) -> TellSilentNodesResponse:
        """Raises Unavailable."""
        term = self._now()
        for node in request.nodes:
            term.heartbeats.silent(node.node_id, node.silent.ToNanoseconds() / 1e9)
        return TellSilentNodesResponse()

    async def EndSession(self, request: EndSessionRequest, context: Any) -> EndSessionResponse:
        """Raises Unavailable, FailedPrecondition (the session is over)."""
        self._now().sessions.leave(current_caller().node_id, request.session_id)
        return EndSessionResponse()

    async def AnnounceRestart(self, request: AnnounceRestartRequest, context: Any) -> AnnounceRestartResponse:
        """Raises Unavailable, FailedPrecondition (the session is over)."""
        await self._now().sessions.announce_restart(current_caller().node_id, request.session_id)
        return AnnounceRestartResponse()

    async def Heartbeat(self, request: HeartbeatRequest, context: Any) -> HeartbeatResponse:
        """Raises Unavailable, FailedPrecondition (the session is over)."""
        return self._heartbeat(current_caller().node_id, request)

    def _heartbeat(
        self, node_id: str, request: HeartbeatRequest, ask: Callable[[], None] | None = None
    ) -> HeartbeatResponse:
        description = request.description if request.HasField("description") else None
        usage = request.usage if request.HasField("usage") else None
        images = request.images if request.HasField("images") else None
        term = self._now()
        period = term.heartbeats.record(node_id, request.session_id, description, usage, images, ask)
        response = heartbeat_response(period, self._clock.now(), term.heartbeats.absent_nodes)
        response.pause = term.heartbeats.is_paused
        return response

    async def Reports(self, reports: AsyncIterator[WorkerReport], context: Any) -> AsyncIterator[ReportAnswer]:
        """Answer each report of a stream. An error becomes that report's answer."""
        node_id = current_caller().node_id
        stream: ReportStream = ReportStream(
            lambda request: self._heartbeat(node_id, request, stream.ask_for_heartbeat if request.may_pause else None),
            lambda request: self._now().streams.confirm(
                node_id, request.session_id, request.sequence, request.cached_task_ids
            ),
            lambda request: self._now().update_status(node_id, request.session_id, request.updates),
        )
        async for answer in stream.answers(reports):
            yield answer

    async def Assignments(self, request: AssignmentsRequest, context: Any) -> AsyncIterator[AssignmentsMessage]:
        """Raises Unavailable, FailedPrecondition (the session is over)."""
        term = await self._fresh()
        async for message in term.streams.messages(current_caller().node_id, request.session_id):
            for piece in fragments(message):
                yield piece

    async def AttachNetwork(self, request: AttachNetworkRequest, context: Any) -> AttachNetworkResponse:
        """Raises Unavailable, FailedPrecondition (the session is over, not attachable), NotFound (no such network)."""
        task = await self._now().take_place(current_caller().node_id, request)
        return AttachNetworkResponse(task_id=task.id)

    async def GetRegistryAuth(self, request: GetRegistryAuthRequest, context: Any) -> GetRegistryAuthResponse:
        """Raises Unavailable, FailedPrecondition (the session is over), NotFound (no such task of this node)."""
        term = await self._fresh()
        task = term.own_task(current_caller().node_id, request.session_id, request.task_id)
        return GetRegistryAuthResponse(registry_auth=await self._helpers.credentials(task.spec.container.image))

    async def registry_auth(self, image: str) -> str:
        """Fresh credentials for an image's registry; empty without a helper. Raises Unavailable."""
        return await self._helpers.credentials(image)

    async def GetImageHolders(self, request: GetImageHoldersRequest, context: Any) -> GetImageHoldersResponse:
        """Return the nodes that have an image. A worker may ask only about the images of its own tasks and builds.

        That limits what a compromised worker can learn. Raises Unavailable.
        """
        term, caller = self._now(), current_caller()
        if caller.kind == Kind.CALLER_WORKER and not term.images.may_find(caller.node_id, request.reference):
            return GetImageHoldersResponse()
        found = term.images.holders.find(request.reference, caller.node_id)
        if request.or_pulled and not found.id:
            users = partial(term.images.runs, reference=request.reference)
            found = term.images.holders.find_pulled(request.reference, caller.node_id, users)
        if found.access != found.ACCESS_PUBLIC and is_granted(self._store, request.service_id, request.reference):
            found.access = found.ACCESS_GRANTED
        return found

    async def ClaimLayer(self, request: ClaimLayerRequest, context: Any) -> ClaimLayerResponse:
        """Raises Unavailable. A node whose tasks do not need the image is sent to the registry."""
        term, node_id = self._now(), current_caller().node_id
        name = term.images.needed(node_id, request.reference)
        if name is None:
            return ClaimLayerResponse()
        return ClaimLayerResponse(sources=term.images.holders.claim(name, request.image_id, request.digest, node_id))

    async def GetNeededImages(self, request: GetNeededImagesRequest, context: Any) -> GetNeededImagesResponse:
        """Raises Unavailable."""
        await self._fresh()
        if request.for_users:
            return GetNeededImagesResponse(users=described(uses_of_image(self._store.trial(), request.references)))
        needed = await self._needed_images.among(request.references, recent_only=request.recent_only)
        return GetNeededImagesResponse(references=needed)

    async def RecordRemovedImages(
        self, request: RecordRemovedImagesRequest, context: Any
    ) -> RecordRemovedImagesResponse:
        """Raises Unavailable, NotFound (the node was removed)."""
        await self._fresh()
        await self._needed_images.record_removal(current_caller().node_id, request.references)
        return RecordRemovedImagesResponse()

    async def RaiseImageCheckpoint(
        self, request: RaiseImageCheckpointRequest, context: Any
    ) -> RaiseImageCheckpointResponse:
        """Raises Unavailable, NotFound (the node was removed)."""
        await self._fresh()
        write = partial(raise_checkpoint, node_id=current_caller().node_id, at_least=request.at_least)
        return RaiseImageCheckpointResponse(checkpoint=await self._store.update(write))

    async def GetVolumeUsers(self, request: GetVolumeUsersRequest, context: Any) -> GetVolumeUsersResponse:
        """Raises Unavailable."""
        await self._fresh()
        node, services = self._store.nodes.get(current_caller().node_id), list(self._store.services)
        # Stored messages never change, so a thread may read them.
        found = await asyncio.to_thread(services_naming, frozenset(request.names), services, node)
        for lost in self._store.cluster.recovery.volumes if self._store.cluster is not None else ():
            found.pop(lost.removing, None)
        found |= writers_of_copies(request.names, current_caller().node_id, self._store)
        replaced = replaced_volumes.removable(found, node or Node(), self._store)
        response = GetVolumeUsersResponse()
        for name, users in found.items():
            response.users[name].services.extend(users)
            response.users[name].is_replaced = name in replaced
        return response

    async def GetKeptVolumes(self, request: GetKeptVolumesRequest, context: Any) -> GetKeptVolumesResponse:
        """Raises Unavailable, Unsupported."""
        if self._kept_volumes is None:
            raise Unsupported("this manager cannot compare the states of volumes")
        await self._fresh()
        return GetKeptVolumesResponse(kept=await self._kept_volumes(current_caller().node_id, request.names))

    async def GetImageAccess(self, request: GetImageAccessRequest, context: Any) -> GetImageAccessResponse:
        """Raises Unavailable."""
        term = self._now()
        if request.reference:
            return GetImageAccessResponse(allowed=term.images.needed(request.node_id, request.reference) is not None)
        return GetImageAccessResponse(allowed=term.images.may_have(request.node_id, request.image_id))
