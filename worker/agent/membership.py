"""This node's membership in a cluster: always one session, with any manager that answers and the newest certificate.

    connect to all managers ──► session with the first ──► it fails ──► wait a little ──► connect to the others
                                   │ assigned
                                   └──► overlay, secrets and configs, tasks: in this order, as a task needs the others

When the node's certificate was replaced the session goes on over another connection (link.py), before the first one
ends: calls to this node and log streams are not interrupted. Nor are calls in progress when a session fails.

While no manager answers everything stays as it is: containers keep running, DNS works, status changes are stored and
reported later. Only managers who say that the node is no longer one of the cluster end its tasks.
"""

import asyncio
import gc
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import structlog

from flota.base import conditions
from flota.base.background import cancel, reason
from flota.base.conditions import Code
from flota.base.notifier import Notifier
from flota.rpc.auth.identity import Identity
from flota.rpc.errors import (
    AlreadyExists,
    DeadlineExceeded,
    FailedPrecondition,
    FlotaError,
    Internal,
    NotFound,
    PermissionDenied,
    ResourceExhausted,
    Unavailable,
    Unsupported,
)
from flota.v1.checks_pb2 import CheckNodeResponse
from flota.v1.dispatcher_pb2 import AssignmentChange, AttachNetworkRequest, SessionMessage
from flota.v1.images_pb2 import (
    ClaimLayerRequest,
    ClaimLayerResponse,
    GetImageAccessRequest,
    GetImageHoldersRequest,
    GetImageHoldersResponse,
)
from flota.worker import metrics
from flota.worker.agent.assignments import Assigned
from flota.worker.agent.description import Description
from flota.worker.agent.link import BulkCompanion, Companion, Link, first_connected
from flota.worker.agent.managers import Managers, Timeouts
from flota.worker.agent.reporter import Reporter
from flota.worker.agent.session import Session

_log = structlog.get_logger("agent")

# A refusal to open sessions so often is meant for a while.
_LONG_WAIT = 3.0
# The number of consecutive managers that must reject this node as unknown before it leaves the cluster.
_REMOVED_AFTER = 3
# Seconds between checks of this node's certificate, and between tries to connect with a new one.
_POLL_INTERVAL = 1.0
# Seconds after the end of a link at which its cancelled calls have finished.
_COLLECT_AFTER = 1.0
# Seconds in which a worker that stops tries to tell a manager, and between two tries.
_ANNOUNCE_LIMIT, _ANNOUNCE_PAUSE = 3.0, 0.05


class Taker(Protocol):
    """A component that applies assignments: overlay, payloads, tasks."""

    def apply(self, changes: Iterable[AssignmentChange], complete: bool) -> None:
        """`complete`: there is nothing else."""
        ...


class SessionMessages:
    """The last session message of a manager, and a wait for the next one."""

    def __init__(self) -> None:
        self.last: SessionMessage | None = None
        self._changes = Notifier()

    def publish(self, message: SessionMessage) -> None:
        """There is a new one."""
        self.last = message
        self._changes.notify()

    def forget(self) -> None:
        """It was said to a member of a cluster, which this machine is no longer."""
        self.last = None

    async def all(self) -> AsyncIterator[SessionMessage]:
        """The last one, and then each new one; runs until cancelled."""
        seen: SessionMessage | None = None
        while True:
            if self.last is None or self.last is seen:
                await self._changes.wait()
            else:
                seen = self.last
                yield seen


class Membership:
    """`run` it as long as the node is a member. `takers` get assignments in their order."""

    def __init__(
        self,
        identity: Identity,
        managers: Managers,
        description: Description,
        takers: Sequence[Taker],
        reporter: Reporter,
        words: SessionMessages,
        companions: Sequence[Companion] = (),
        bulk_companion: BulkCompanion | None = None,
        in_force: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """`in_force` waits until what the takers were told last is so."""
        self._identity = identity
        self._managers = managers
        self._description = description
        self._takers = takers
        self._reporter = reporter
        self._words = words
        self._companions, self._bulk_companion = companions, bulk_companion
        self._in_force = in_force
        self._session: Session | None = None
        # Retired links, on which calls are still running.
        self._retired: set[asyncio.Task[None]] = set()
        self._timeout = Timeouts()
        self._address = ""
        self._resume = ""
        self._refusals = 0
        self._logged_kind = ""
        self._error = ""
        self._connected = False
        self._announcing = False
        self._left = asyncio.Event()

    @property
    def connected(self) -> bool:
        """Whether there is a session now."""
        return self._connected

    @property
    def error(self) -> str:
        """Why there is no session; empty when there is one, and before the first try."""
        return "" if self._connected else self._error

    @property
    def removed(self) -> bool:
        """Whether managers say that this node is not of the cluster any longer."""
        return self._refusals >= _REMOVED_AFTER

    async def run(self) -> None:
        """Runs until cancelled, or until the node has left."""
        try:
            await self._keep_sessions()
        finally:
            # Tasks outlive a membership when the node's address changes, and must not wait for its session.
            self._connected = False
            await cancel(*self._retired)

    async def _keep_sessions(self) -> None:
        while not self._left.is_set():
            if self._announcing:
                # The announcement ends the session, and a new one would take it back.
                await asyncio.sleep(_ANNOUNCE_PAUSE)
                continue
            try:
                await self._attempt()
            except FlotaError as error:
                wait = self._after(self._address, error)
            except Exception as defect:  # noqa: BLE001 - a worker that lives can be told to do something else
                _log.exception("the session failed with an internal error", manager=self._address)
                wait = self._after(self._address, Internal(f"{type(defect).__name__}: {defect}"))
            with suppress(TimeoutError):
                async with asyncio.timeout(wait):
                    await self._left.wait()

    async def leave(self) -> None:
        """Tell the manager, if there is a session, and open no further one."""
        self._left.set()
        if self._session is not None and self._connected:
            try:
                await self._session.goodbye()
            except FlotaError as error:
                _log.info("leaving without ending the session", reason=str(error))

    async def announce_restart(self) -> None:
        """Tell the managers that the worker stops while its containers run on, and open no further session.

        A session that is just being opened, because the leader has changed, is waited for briefly.
        """
        try:
            async with asyncio.timeout(_ANNOUNCE_LIMIT):
                while not self._left.is_set():
                    await self._try_to_announce()
        except TimeoutError:
            _log.warning("no manager was told that the containers run on", reason=self._error)

    async def _try_to_announce(self) -> None:
        try:
            session = self._now()
            self._announcing = True
            await session.announce_restart()
        except Unsupported:
            _log.info("the leader is of an older release: this node has three heartbeats to be back")
        except FlotaError:
            self._announcing = False
            await asyncio.sleep(_ANNOUNCE_PAUSE)
            return
        self._left.set()

    async def registry_auth(self, task_id: str) -> str:
        """Credentials for the registry of a task's image, from managers' helpers; empty when there are none."""
        if self._session is None or not self._connected:
            return ""
        try:
            return await self._session.registry_auth(task_id)
        except FlotaError as error:
            _log.warning("no registry credentials from managers", task=task_id, reason=str(error))
            return ""

    async def needed_images(self, references: list[str]) -> list[str] | None:
        """Those that services use or can be rolled back to; None if no manager says."""
        try:
            return await self._now().needed_images(references)
        except FlotaError as error:
            _log.warning("managers do not say which images services need", reason=str(error))
            return None

    async def image_users(self, references: list[str]) -> str:
        """The services that use one of the references now, in words; empty if none does, or no manager says."""
        try:
            return await self._now().image_users(references)
        except FlotaError as error:
            _log.warning("managers do not say which services use an image", reason=str(error))
            return ""

    async def volume_users(self, names: list[str]) -> dict[str, list[str]]:
        """The services that name each of these volumes. Raises FlotaError."""
        return await self._now().volume_users(names)

    async def image_holders(self, request: GetImageHoldersRequest) -> GetImageHoldersResponse:
        """Which nodes have an image. Raises FlotaError."""
        return await self._now().image_holders(request)

    async def claim_layer(self, request: ClaimLayerRequest) -> ClaimLayerResponse:
        """Which nodes to ask for a layer. Raises FlotaError."""
        return await self._now().claim_layer(request)

    async def image_access(self, request: GetImageAccessRequest) -> bool:
        """Whether another node may have an image of this one. Raises FlotaError."""
        return await self._now().image_access(request)

    async def attach_network(self, request: AttachNetworkRequest) -> str:
        """A place on a network for a container of this node: its task's id. Raises FlotaError."""
        return await self._now().attach_network(request)

    async def check_node(self) -> CheckNodeResponse:
        """The leader's check of this node's networks. Raises FlotaError."""
        return await self._now().check_node()

    def _now(self) -> Session:
        if self._session is None or not self._connected:
            raise Unavailable(f"no manager can be reached: {self._error or 'there is no session yet'}")
        return self._session

    def on_message(self, message: SessionMessage) -> None:
        """A manager sent a session message."""
        if not self._connected:
            self._connected = True
            self._refusals = 0
            self._logged_kind = ""
            self._resume = message.session_id
            self._managers.succeeded(self._address)
            self._timeout.opened(message.session_id)
            metrics.SESSION.set(1)
            _log.info("session", session=message.session_id, manager=self._address)
        self._managers.update(message.managers)
        self._words.publish(message)

    def assigned(self, assigned: Assigned) -> None:
        """What the node shall have."""
        for taker in self._takers:
            subject = f"applying assignments ({type(taker).__name__})"
            try:
                taker.apply(assigned.changes, assigned.complete)
            except Exception as error:  # noqa: BLE001 - the other components must still get the assignments
                _log.exception("applying assignments failed with an internal error", by=type(taker).__name__)
                conditions.report(Code.COMPONENT_FAILING, subject, reason(error))
            else:
                # Only a complete set makes up for changes that were missed.
                if assigned.complete:
                    conditions.clear(Code.COMPONENT_FAILING, subject)

    async def in_force(self) -> None:
        """Returns when what was assigned last is what the node does."""
        if self._in_force is not None:
            await self._in_force()

    async def _attempt(self) -> None:
        addresses = self._managers.candidates()
        if not addresses:
            raise FailedPrecondition("no manager is known")
        self._address = addresses[0]
        link = await first_connected(addresses, self._link, self._managers.connecting, self._managers.unreachable)
        address = self._address = link.address
        try:
            self._description.refresh()
            await link.open(self._resume)
        except BaseException:
            await link.close()
            raise
        serving = self._begin(link)
        try:
            while True:
                await self._until_replaced(link, serving)
                successor = await self._succeed(address, link, serving)
                link.retire()
                self._let_end(serving)
                link, serving = successor, self._begin(successor)
        except (NotFound, PermissionDenied):
            raise
        except FlotaError:
            self._let_end(serving)
            raise
        finally:
            self._session = None
            if serving not in self._retired:
                await cancel(serving)

    def _link(self, address: str) -> Link:
        make = partial(
            Session,
            listener=self,
            reporter=self._reporter,
            description=self._description,
            timeout_seconds=self._timeout.seconds,
        )
        return Link(self._identity, address, make, self._companions, self._bulk_companion)

    def _begin(self, link: Link) -> asyncio.Task[None]:
        self._session, self._resume = link.session, link.session.id
        return asyncio.create_task(link.serve(), name="link")

    def _let_end(self, serving: asyncio.Task[None]) -> None:
        """Let the running calls of a retired link finish."""
        self._retired.add(serving)
        serving.add_done_callback(self._ended)

    def _ended(self, serving: asyncio.Task[None]) -> None:
        self._retired.discard(serving)
        # gRPC closes a connection only when its call objects are freed. Those of failed calls are in reference cycles
        # with their exceptions, and an idle worker allocates too little to start the collector.
        serving.get_loop().call_later(_COLLECT_AFTER, gc.collect)
        if not serving.cancelled() and (defect := serving.exception()) is not None:
            _log.error("calls on a former connection failed with an internal error", defect=repr(defect))

    async def _until_replaced(self, link: Link, serving: asyncio.Task[None]) -> None:
        """Until the certificate that the link shows is not this node's any longer. Raises what ends the session."""
        reported_root = self._identity.root_pem
        while self._identity.certificate_pem == link.certificate_pem:
            with suppress(TimeoutError):
                async with asyncio.timeout(_POLL_INTERVAL):
                    await _first(link.until_lost(), serving)
            if link.lost is not None:
                raise link.lost
            # The daemon takes the files away when the node leaves.
            with suppress(FileNotFoundError):
                self._identity.reload()
            if self._identity.root_pem != reported_root and self._identity.certificate_pem == link.certificate_pem:
                # Only the root has changed, which the description reports to managers.
                reported_root = self._identity.root_pem
                self._description.refresh()

    async def _succeed(self, address: str, link: Link, serving: asyncio.Task[None]) -> Link:
        """Another link to the same manager that shows the newest certificate and has the session.

        Raises what ends the session before there is one.
        """
        while True:
            successor = self._link(address)
            try:
                # Managers learn of the certificate from the connection that presents it: from then on they may refuse
                # the former one.
                await _first(successor.connect(), serving)
                self._description.refresh()
                await successor.open(link.session.id)
                return successor
            except FlotaError as error:
                await successor.close()
                _log.warning("no session with the new certificate yet, retrying", manager=address, reason=str(error))
                self._description.refresh()
            except BaseException:
                await successor.close()
                raise
            if link.lost is not None:
                raise link.lost
            await asyncio.sleep(_POLL_INTERVAL)

    def _after(self, address: str, error: FlotaError) -> float:
        """A session is over or did not come about; seconds until the next try."""
        had_session, self._connected = self._connected, False
        metrics.SESSION.set(0)
        metrics.SESSIONS.labels(type(error).__name__).inc()
        self._error = str(error)
        self._log_failure(error, had_session)
        if isinstance(error, DeadlineExceeded):
            self._timeout.timed_out()
        if isinstance(error, FailedPrecondition):
            self._resume = ""
        if isinstance(error, NotFound | PermissionDenied):
            self._refuse(error)
        if isinstance(error, AlreadyExists):
            # Another try would succeed as soon as the original restarts. The daemon takes this machine out.
            self._left.set()
            self._words.publish(SessionMessage(clone_reason=str(error)))
        wait = self._managers.failed(address)
        return max(wait, _LONG_WAIT) if isinstance(error, ResourceExhausted) else wait

    def _log_failure(self, error: FlotaError, had_session: bool) -> None:
        """Log why there is no session; the same reason is logged only once."""
        if self._left.is_set() or self._announcing:
            return
        kind = type(error).__name__
        level = _log.warning if had_session else _log.info if kind != self._logged_kind else _log.debug
        level("no session", manager=self._address, reason=str(error), kind=kind)
        self._logged_kind = kind

    def _refuse(self, error: FlotaError) -> None:
        self._refusals += 1
        if self._refusals == _REMOVED_AFTER:
            _log.warning("managers have removed this node from the cluster: ending its tasks", reason=str(error))
            self.assigned(Assigned((), complete=True))


async def _first(waiting: Coroutine[Any, Any, None], serving: asyncio.Task[None]) -> None:
    """Wait for something while a link is served. Raises what `serving` raises."""
    task = asyncio.create_task(waiting)
    try:
        await asyncio.wait((task, serving), return_when=asyncio.FIRST_COMPLETED)
        if serving.done():
            serving.result()
        if task.done():
            task.result()
    finally:
        await cancel(task)
