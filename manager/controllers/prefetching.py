"""Has nodes fetch the images of updates, and stores their answers; orchestrator/update/prefetch.py says which nodes.

A new leader asks again whoever has not answered in the store: a node that has the images by then answers at once.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial

from flota.base.background import cancel
from flota.manager.changes import Group, commit
from flota.manager.clock import Clock
from flota.manager.nodecalls import NodeCalls
from flota.manager.orchestrator.decision_log import UPDATE, note
from flota.manager.orchestrator.tasks import is_heard
from flota.manager.orchestrator.update import prefetch
from flota.manager.orchestrator.update.update_status import is_under_way
from flota.manager.store import Event, Store
from flota.manager.watch_loop import RETRY_DELAY, WatchLoop
from flota.rpc.errors import DeadlineExceeded, FlotaError, Unavailable
from flota.specs.services.task_images import images_of
from flota.v1.local_pb2 import PrefetchImagesRequest, PrefetchImagesResponse
from flota.v1.objects_pb2 import Service, Task

# As for a task: tries after a temporary fault, and seconds between them.
_ATTEMPTS, _PAUSE = 10, 1.0
# Seconds after which answers are stored although other nodes still fetch. Not at once: each write makes the version
# stale that a user's next change of the service names.
_STORED_WITHIN = 5.0
# Seconds of rest for each task that a round has looked at: in a large update, events never cease.
_REST_PER_TASK = 0.000_2
# Characters of a node's error that are stored.
_LONGEST = 400


class _Calls:
    """The calls for one spec of a service. Each gives its node's error, or ""."""

    def __init__(self, request: PrefetchImagesRequest) -> None:
        self.request = request
        self.by_node: dict[str, asyncio.Task[str]] = {}
        # When the answers that have come are stored at the latest (wall seconds).
        self.store_at: float | None = None


class Prefetcher(WatchLoop):
    """A loop of the leader. `credentials` gives X-Registry-Auth for an image from the managers' helpers, or ""."""

    name = "image prefetch"
    kinds = ("service", "task", "node")

    def __init__(
        self, store: Store, clock: Clock, nodes: NodeCalls, credentials: Callable[[str], Awaitable[str]]
    ) -> None:
        super().__init__(store, clock)
        self._nodes = nodes
        self._credentials = credentials
        self._updating: set[str] = set()
        self._dirty: set[str] = set()
        self._calls: dict[str, _Calls] = {}

    async def run(self) -> None:
        """Runs until cancelled."""
        try:
            await super().run()
        finally:
            await cancel(*(call for calls in self._calls.values() for call in calls.by_node.values()))

    def _begin(self) -> Iterator[None]:
        self._dirty |= self._updating
        for service in self._store.services:
            self._note_service(service)
            yield

    def _note(self, events: Iterable[Event]) -> None:
        for event in events:
            if isinstance(event.object, Service):
                self._note_service(event.object)
            elif not isinstance(event.object, Task):
                self._dirty |= self._updating
            elif event.object.service_id in self._updating:
                self._dirty.add(event.object.service_id)

    def _note_service(self, service: Service) -> None:
        if is_under_way(service) or service.id in self._updating:
            self._updating.add(service.id)
            self._dirty.add(service.id)

    def _is_due(self) -> bool:
        now = self._clock.now()
        self._dirty.update(key for key, one in self._calls.items() if one.store_at is not None and one.store_at <= now)
        return bool(self._dirty)

    def _wake_at(self) -> float | None:
        return min((one.store_at for one in self._calls.values() if one.store_at is not None), default=None)

    async def _round(self) -> float:
        dirty, self._dirty = sorted(self._dirty), set()
        groups, checked_at = [], 0
        for service_id in dirty:
            checked_at += self._store.tasks.count("service", service_id)
            if (changed := await self._advance(service_id)) is not None:
                groups.append(Group(service_id, update=[changed]))
        refused, failed = await commit(self._store, groups)
        self._dirty |= refused | failed
        return RETRY_DELAY if failed else checked_at * _REST_PER_TASK

    async def _advance(self, service_id: str) -> Service | None:
        """Begin and end calls; the service with new answers, if it is time to store them."""
        service = self._store.services.get(service_id) or Service()
        missing, request = prefetch.missing(service, self._store), _request(service)
        if not is_under_way(service):
            self._updating.discard(service_id)
        calls = self._calls.setdefault(service_id, _Calls(request))
        needless = [one for one in calls.by_node if one not in missing or calls.request != request]
        await cancel(*(calls.by_node.pop(one) for one in needless))
        if not missing:
            del self._calls[service_id]
            return None
        calls.request = request
        for node_id in sorted(missing - calls.by_node.keys()):
            call = calls.by_node[node_id] = asyncio.create_task(self._ask(node_id, request), name=self.name)
            call.add_done_callback(partial(self._answered, service_id))
        done = {node_id: call.result() for node_id, call in calls.by_node.items() if call.done()}
        now = self._clock.now()
        calls.store_at = (calls.store_at or now + _STORED_WITHIN) if done else None
        if calls.store_at is None or (len(done) < len(missing) and now < calls.store_at):
            return None
        calls.store_at = None
        return _with_answers(service, done, now, last=len(done) == len(missing))

    def _answered(self, service_id: str, call: "asyncio.Task[str]") -> None:
        if not call.cancelled():
            self._dirty.add(service_id)
            if self._changes is not None:
                self._changes.nudge()

    async def _ask(self, node_id: str, request: PrefetchImagesRequest) -> str:
        attempts = 0
        while True:
            asked = PrefetchImagesRequest(references=request.references, registry_auth=request.registry_auth)
            with suppress(FlotaError):
                asked.registry_auth = await self._credentials(request.references[0]) or request.registry_auth
            try:
                await self._nodes.ask(node_id, "/flota.v1.Agent/PrefetchImages", asked, PrefetchImagesResponse)
            except FlotaError as error:
                # A node that does not answer has not failed: it returns, or goes down and is not waited for.
                attempts += is_heard(self._store.nodes.get(node_id))
                if attempts == _ATTEMPTS or not isinstance(error, Unavailable | DeadlineExceeded):
                    return str(error)[:_LONGEST] or type(error).__name__
            else:
                return ""
            await asyncio.sleep(_PAUSE)


def _request(service: Service) -> PrefetchImagesRequest:
    spec = service.spec.task
    return PrefetchImagesRequest(references=images_of(spec), registry_auth=spec.container.registry_auth)


def _with_answers(service: Service, errors: dict[str, str], now: float, *, last: bool) -> Service:
    changed = Service()
    changed.CopyFrom(service)
    known = changed.update_status.prefetch
    known.CopyFrom(prefetch.answers(service))
    known.fetched.extend(node_id for node_id, error in errors.items() if not error)
    known.failed.update({node_id: error for node_id, error in errors.items() if error})
    if last:
        asked = len(known.fetched) + len(known.failed)
        note(changed, UPDATE, f"the image is on {len(known.fetched)} of {asked} nodes", now)
    return changed
