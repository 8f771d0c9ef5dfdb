"""Services that follow their image's tag: a new digest begins an update, and one that fails is rolled back.

Each digest is tried once. A registry is asked once for each image and login, however many services have them.
"""

import copy
from collections.abc import Iterable, Iterator
from enum import Enum, auto

import structlog

from flota.base.background import TaskGroup
from flota.manager.access.owners import caller_of
from flota.manager.operations import Operation, Operations, services
from flota.manager.orchestrator.decision_log import note
from flota.manager.orchestrator.update import update_status
from flota.manager.store import Event, StoreError, Transaction
from flota.manager.watch_loop import WatchLoop
from flota.rpc.errors import FlotaError, OutOfSequence, Unavailable
from flota.v1.local_pb2 import ResolveImageResponse
from flota.v1.objects_pb2 import Service
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import UpdateStatus

_log = structlog.get_logger("following")
_BY = "follow-image"
# Seconds between polls unless the spec says otherwise, and at most after errors.
EVERY, _MAX_BACKOFF = 300.0, 3600.0
_AT_ONCE = 4
# The media type of an answer with the id of a node's image in place of a digest.
_IMAGE_ID = "application/vnd.oci.image.config.v1+json"
# The image's name with its tag, and the login for it.
_Key = tuple[str, str]


class Action(Enum):
    """What to do for a service."""

    NOTHING = auto()
    UPDATE = auto()
    ROLL_BACK = auto()


def decide(service: Service, digest: str) -> Action:
    """`digest` is the tag's; empty if it is not known. Pure."""
    own, tried = service.spec.task.container.image.partition("@")[2], service.followed_image.tried
    status = service.update_status
    is_failing = status.state == UpdateStatus.STATE_PAUSED and update_status.has_failed(service)
    if is_failing and own == tried and service.followed_image.spec_version == service.spec_version:
        return Action.ROLL_BACK if service.HasField("previous_spec") else Action.NOTHING
    is_busy = update_status.is_under_way(service) or update_status.is_paused(service) or service.gate.stage
    return Action.NOTHING if is_busy or digest in ("", own, tried) else Action.UPDATE


class FollowedImages(WatchLoop):
    """A loop of the leader."""

    name = "followed images"
    kinds = ("service",)

    def __init__(self, operations: Operations) -> None:
        super().__init__(operations.store, operations.clock)
        self._operations = operations
        self._services: dict[str, _Key] = {}
        # When to ask next, and how often in a row that has failed.
        self._due: dict[_Key, tuple[float, int]] = {}
        self._failing: set[str] = set()

    def _begin(self) -> Iterator[None]:
        self._services.clear()
        for service in self._store.services:
            self._take(service)
            yield

    def _note(self, events: Iterable[Event]) -> None:
        for event in events:
            self._services.pop(event.object.id, None)
            if isinstance(event.object, Service) and event.kind != StoreAction.KIND_REMOVE:
                self._take(event.object)

    def _take(self, service: Service) -> None:
        if not service.spec.HasField("follow_image"):
            return
        container = service.spec.task.container
        key = self._services[service.id] = container.image.partition("@")[0], container.registry_auth
        at, errors = self._due.get(key, (self._clock.now(), 0))
        self._due[key] = at if errors else min(at, self._clock.now() + _every(service)), errors
        if decide(service, "") is Action.ROLL_BACK:
            self._failing.add(service.id)

    def _wake_at(self) -> float | None:
        return min((at for at, _ in self._due.values()), default=None)

    def _is_due(self) -> bool:
        return bool(self._failing) or ((at := self._wake_at()) is not None and at <= self._clock.now())

    async def _round(self) -> float:
        while self._failing:
            await self._act(self._failing.pop(), ResolveImageResponse(), "")
        due = [key for key, (at, _) in self._due.items() if at <= self._clock.now()]
        async with TaskGroup() as group:
            for key in due[:_AT_ONCE]:
                group.create_task(self._ask(key))
        return 0.0

    async def _ask(self, key: _Key) -> None:
        own = [id for id, its in self._services.items() if its == key]
        every = min((_every(one) for one in map(self._store.services.get, own) if one is not None), default=0.0)
        if not every:
            del self._due[key]
            return
        try:
            found, error, errors = await self._operations.resolve_image(*key), "", 0
            if found.media_type == _IMAGE_ID:
                raise Unavailable("the tag leads to a node's own image, or its registry does not answer")
        except FlotaError as failure:
            found, error, errors = ResolveImageResponse(), str(failure), self._due[key][1] + 1
        self._due[key] = self._clock.now() + max(every, min(every * 2.0 ** min(errors, 10), _MAX_BACKOFF)), errors
        for service_id in own:
            await self._act(service_id, found, error)

    async def _act(self, service_id: str, found: ResolveImageResponse, error: str) -> None:
        service = self._store.services.get(service_id)
        if service is None or not service.spec.HasField("follow_image"):
            return
        try:
            if decide(service, found.digest) is not Action.NOTHING:
                with self._operations.begin(caller_of(service.followed_image.owner)) as op:
                    await op.commit(lambda tx: _change(tx, op, service, found))
        except (Unavailable, OutOfSequence, StoreError):
            # A rollback is decided again with the next poll.
            return
        except FlotaError as failure:
            error = str(failure)
        if bool(error) != bool(service.followed_image.error):
            try:
                await self._store.update(lambda tx: _set_error(tx, service_id, error[:300], self._clock.now()))
            except (FlotaError, StoreError) as failure:
                _log.info("cannot store what a registry said", reason=str(failure))


def _every(service: Service) -> float:
    return service.spec.follow_image.every.ToNanoseconds() / 1e9 or EVERY


def _change(tx: Transaction, op: Operation, seen: Service, found: ResolveImageResponse) -> None:
    service = tx.services.get(seen.id)
    if service is None or service.spec_version != seen.spec_version:
        return
    action = decide(service, found.digest)
    if action is Action.ROLL_BACK:
        changed = copy.deepcopy(services.roll_back_service(tx, op, service.id))
        changed.update_status.message = f"rolled back, as the new image failed: {service.update_status.failure}"
        changed.update_status.failure = service.update_status.failure
        changed.update_status.failed_task_id = service.update_status.failed_task_id
    elif action is Action.UPDATE:
        spec = copy.deepcopy(service.spec)
        spec.task.container.image = f"{spec.task.container.image.partition('@')[0]}@{found.digest}"
        del spec.task.placement.platforms[:]
        spec.task.placement.platforms.extend(
            one for i, one in enumerate(found.platforms) if one not in found.platforms[:i]
        )
        changed = copy.deepcopy(services.update_service(tx, op, service.id, spec))
        changed.followed_image.tried = found.digest
        changed.followed_image.spec_version.CopyFrom(changed.spec_version)
        note(changed, _BY, f"the tag has a new digest, {found.digest[:19]}", op.now())
    else:
        return
    tx.update(changed)


def _set_error(tx: Transaction, service_id: str, error: str, now: float) -> None:
    if (service := tx.services.get(service_id)) is not None:
        changed = copy.deepcopy(service)
        changed.followed_image.error = error
        note(changed, _BY, f"cannot follow the image: {error}" if error else "the registry answers again", now)
        tx.update(changed)
