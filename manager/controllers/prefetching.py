"""Makes nodes prefetch the images of updates, and stores the results. orchestrator/update/prefetch.py picks the nodes.

A new leader repeats the request to every node without a stored result. A node that already has the images answers at
once.
"""

import asyncio
import copy
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple

from flota.base.background import cancel
from flota.manager.clocks.clock import Clock, timestamp
from flota.manager.loops.keyed_controller import KeyedController
from flota.manager.loops.watch_loop import RETRY_DELAY
from flota.manager.nodecalls import NodeCalls
from flota.manager.operations.changes import Group, commit
from flota.manager.operations.updates.decision_log import UPDATE, note
from flota.manager.operations.updates.update_status import is_under_way
from flota.manager.orchestrator.model.tasks import is_node_ready
from flota.manager.orchestrator.model.update_plan import UpdatePlan
from flota.manager.orchestrator.update import prefetch
from flota.manager.store import Event, Store
from flota.rpc.errors import DeadlineExceeded, FlotaError, Unavailable
from flota.specs.services.task_images import images_of, images_on
from flota.v1.local_pb2 import PrefetchImagesRequest, PrefetchImagesResponse
from flota.v1.objects_pb2 import Node, Service, Task

# A prefetch that fails with a transient error gets _ATTEMPTS attempts, _PAUSE seconds apart, like a task's image pull.
_ATTEMPTS, _PAUSE = 10, 1.0
# While some nodes are still fetching, the results of the others are batched for up to this many seconds. Each write
# changes the service's version, which makes a user's concurrent update fail.
_STORED_WITHIN = 5.0
# A node that is still fetching is asked for its progress this many times within the update's deadline.
_POLLS_PER_DEADLINE = 3
# After checking a service, the controller pauses this many seconds per task, so that a large update cannot keep it
# busy.
_REST_PER_TASK = 0.000_2
# Characters of a node's error that are stored.
_MAX_ERROR_LENGTH = 400

# Sends a request to the node with this id. Raises FlotaError.
type AskNode = Callable[[str, PrefetchImagesRequest], Awaitable[PrefetchImagesResponse]]


@dataclass
class _Fetches:
    """The fetches for one spec of a service."""

    request: PrefetchImagesRequest
    # By node id: None while the node is fetching, then its error, or "" for success.
    answers: dict[str, str | None] = field(default_factory=dict)
    # When the answers received so far must be stored, in wall seconds.
    store_at: float | None = None
    # By node id: the bytes that a slow download had at the last poll.
    received_bytes: dict[str, int] = field(default_factory=dict)
    # When a download was found to have advanced, in wall seconds; None once that is stored.
    advanced_at: float | None = None


class _Key(NamedTuple):
    """A key with a node id makes that node fetch. A key without one updates the service's prefetch status."""

    service_id: str
    node_id: str = ""


class Prefetcher(KeyedController[_Key]):
    """`credentials` returns X-Registry-Auth for an image from the managers' credential helpers, or ""."""

    name = "image prefetch"
    kinds = ("service", "task", "node")

    def __init__(
        self, store: Store, clock: Clock, ask_node: AskNode, credentials: Callable[[str], Awaitable[str]]
    ) -> None:
        super().__init__(store, clock)
        self._ask_node = ask_node
        self._credentials = credentials
        self._updating: set[str] = set()
        self._fetches: dict[str, _Fetches] = {}

    def _all_keys(self) -> list[_Key]:
        self._updating.update(service.id for service in self._store.services if is_under_way(service))
        return [_Key(service_id) for service_id in sorted(self._updating)]

    def _keys_of(self, event: Event) -> list[_Key]:
        obj = event.object
        if isinstance(obj, Node):
            return [_Key(service_id) for service_id in sorted(self._updating)]
        if isinstance(obj, Service) and is_under_way(obj):
            self._updating.add(obj.id)
        service_id = obj.service_id if isinstance(obj, Task) else obj.id
        return [_Key(service_id)] if service_id in self._updating else []

    def _describe(self, key: _Key) -> str:
        service = self._store.services.get(key.service_id)
        return f"service {service.spec.annotations.name if service is not None else key.service_id}"

    async def _reconcile(self, key: _Key) -> float | None:
        if key.node_id:
            await self._fetch(key)
            return None
        delay = await self._advance(key.service_id)
        await asyncio.sleep(self._store.tasks.count("service", key.service_id) * _REST_PER_TASK)
        return delay

    async def _advance(self, service_id: str) -> float | None:
        """Start and cancel fetches, and store their answers. Returns the seconds until answers must be stored."""
        service = self._store.services.get(service_id) or Service()
        missing, request = prefetch.missing(service, self._store), _request(service)
        if not is_under_way(service):
            self._updating.discard(service_id)
        fetches = self._fetches.setdefault(service_id, _Fetches(request))
        for node_id in [one for one in fetches.answers if one not in missing or fetches.request != request]:
            del fetches.answers[node_id]
            self.interrupt(_Key(service_id, node_id))
        if not missing:
            del self._fetches[service_id]
            return None
        fetches.request = request
        for node_id in sorted(missing - fetches.answers.keys()):
            fetches.answers[node_id] = None
            self.enqueue(_Key(service_id, node_id))
        done = {node_id: error for node_id, error in fetches.answers.items() if error is not None}
        now = self._clock.now()
        fetches.store_at = (fetches.store_at or now + _STORED_WITHIN) if done or fetches.advanced_at else None
        if fetches.store_at is None:
            return None
        if len(done) < len(missing) and now < fetches.store_at:
            return fetches.store_at - now
        changed = _with_answers(service, done, now, last=len(done) == len(missing))
        if fetches.advanced_at is not None:
            changed.update_status.prefetch.advanced_at.CopyFrom(timestamp(fetches.advanced_at))
        stale, failed = await commit(self._store, [Group(service_id, update=[changed])])
        if stale or failed:
            return RETRY_DELAY if failed else 0.0
        fetches.store_at = fetches.advanced_at = None
        return None

    async def _fetch(self, key: _Key) -> None:
        fetches = self._fetches.get(key.service_id)
        if fetches is not None and fetches.answers.get(key.node_id, "") is None:
            spec = (self._store.services.get(key.service_id) or Service()).spec.task
            request = fetches.request
            if spec.container.image_variants:
                images = images_on(spec, self._store.nodes.get(key.node_id))
                request = PrefetchImagesRequest(references=images, registry_auth=request.registry_auth)
            polling = asyncio.create_task(self._poll_progress(key, fetches), name="progress of a prefetch")
            try:
                fetches.answers[key.node_id] = await self._ask(key, request, fetches)
            finally:
                await cancel(polling)
            self.enqueue(_Key(key.service_id))

    async def _poll_progress(self, key: _Key, fetches: _Fetches) -> None:
        """Restart the update's deadline whenever the node's download has advanced."""
        question = PrefetchImagesRequest(service_id=key.service_id, asks_for_progress=True)
        while (service := self._store.services.get(key.service_id)) is not None:
            await asyncio.sleep(max(UpdatePlan.of(service).deadline / _POLLS_PER_DEADLINE, _PAUSE))
            with suppress(FlotaError):
                received = (await self._ask_node(key.node_id, question)).received_bytes
                if received not in (0, fetches.received_bytes.get(key.node_id)):
                    fetches.received_bytes[key.node_id] = received
                    fetches.advanced_at = self._clock.now()
                    self.enqueue(_Key(key.service_id))

    async def _ask(self, key: _Key, request: PrefetchImagesRequest, fetches: _Fetches) -> str:
        service_id, node_id = key
        attempts = 0
        while True:
            received = fetches.received_bytes.get(node_id)
            asked = PrefetchImagesRequest(references=request.references, registry_auth=request.registry_auth)
            asked.service_id = service_id
            with suppress(FlotaError):
                asked.registry_auth = await self._credentials(request.references[0]) or request.registry_auth
            try:
                await self._ask_node(node_id, asked)
            except FlotaError as error:
                if fetches.received_bytes.get(node_id) != received:
                    attempts = 0
                # Attempts on an unreachable node do not count. The node either returns, or goes down and is skipped.
                attempts += is_node_ready(self._store.nodes.get(node_id))
                if attempts == _ATTEMPTS or not isinstance(error, Unavailable | DeadlineExceeded):
                    return str(error)[:_MAX_ERROR_LENGTH] or type(error).__name__
            else:
                return ""
            await asyncio.sleep(_PAUSE)


async def prefetch_images(nodes: NodeCalls, node_id: str, request: PrefetchImagesRequest) -> PrefetchImagesResponse:
    """Ask a node to fetch images. Raises FlotaError."""
    return await nodes.ask(node_id, "/flota.v1.Agent/PrefetchImages", request, PrefetchImagesResponse)


def _request(service: Service) -> PrefetchImagesRequest:
    spec = service.spec.task
    return PrefetchImagesRequest(references=images_of(spec), registry_auth=spec.container.registry_auth)


def _with_answers(service: Service, errors: dict[str, str], now: float, *, last: bool) -> Service:
    changed = copy.deepcopy(service)
    known = changed.update_status.prefetch
    known.CopyFrom(prefetch.answers(service))
    known.fetched.extend(node_id for node_id, error in errors.items() if not error)
    known.failed.update({node_id: error for node_id, error in errors.items() if error})
    if last:
        asked = len(known.fetched) + len(known.failed)
        note(changed, UPDATE, f"the image is on {len(known.fetched)} of {asked} nodes", now)
    return changed
