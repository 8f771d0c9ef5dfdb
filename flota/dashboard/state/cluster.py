"""The dashboard's cache of the cluster's objects, fed by one Watch stream.

A broken stream is reopened. Meanwhile, pages show the last known state with its time. A dashboard that starts without a
quorum reads the possibly stale state of the manager that it is connected to. This module never changes the cluster.
"""

import asyncio
import functools
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing, suppress
from typing import Any

import grpc

from flota.base.background import lasting
from flota.base.wall_time import wall_time
from flota.client.errors import DAEMON_SAYS
from flota.client.problems import list_problems
from flota.client.session import Session, failure_of
from flota.dashboard.state.polled_state import Storage, read_storage
from flota.rpc.staleness import stale_reason
from flota.specs.nodes.node_names import node_name
from flota.specs.services.task_names import BadTaskName, TaskResolver
from flota.v1.control_pb2 import (
    EventsRequest,
    GetClusterRequest,
    ListConfigsRequest,
    ListNetworksRequest,
    ListNodesRequest,
    ListSecretsRequest,
    ListServicesRequest,
    ListTasksRequest,
    WatchMessage,
    WatchRequest,
)
from flota.v1.objects_pb2 import Cluster, Config, ManagerStatus, Network, Node, Secret, Service, Task
from flota.v1.problems_pb2 import Problem
from flota.v1.store_pb2 import StoreAction, SwarmEvent

KINDS = ("node", "service", "task", "network", "secret", "config", "cluster")
# Seconds between polls for data that the Watch stream lacks: the leader, manager reachability and node usage.
_POLL_INTERVAL = 1.0
# Large clusters are polled less often. A poll's interval grows by _POLL_INTERVAL per _MANY_NODES nodes or volumes, or
# per _MANY_PROBLEMS problems.
_MANY_NODES, _MANY_PROBLEMS = 100, 500
_RETRY_SECONDS = 0.3
_CALL_SECONDS = 10.0
_MAX_EVENTS = 200


class Tables:
    """The cluster's objects by id, with tasks also indexed by service and by node."""

    def __init__(self) -> None:
        self.nodes: dict[str, Node] = {}
        self.services: dict[str, Service] = {}
        self.tasks: dict[str, Task] = {}
        self.networks: dict[str, Network] = {}
        self.secrets: dict[str, Secret] = {}
        self.configs: dict[str, Config] = {}
        self.clusters: dict[str, Cluster] = {}
        self.of_service: defaultdict[str, dict[str, Task]] = defaultdict(dict)
        self.on_node: defaultdict[str, dict[str, Task]] = defaultdict(dict)
        # A change counter per service and node, incremented when the object or one of its tasks changes. Used to
        # invalidate cached views.
        self.moved: defaultdict[str, int] = defaultdict(int)

    def put(self, kind: str, obj: Any) -> None:
        """Add or replace an object."""
        if kind == "config":
            # Contents are read only when a page shows them.
            obj.spec.ClearField("data")
        if kind == "task":
            self._forget(self.tasks.get(obj.id))
            self.of_service[obj.service_id][obj.id] = obj
            self.on_node[obj.node_id][obj.id] = obj
            self._moved(obj)
        else:
            self.moved[obj.id] += 1
        getattr(self, f"{kind}s")[obj.id] = obj

    def drop(self, kind: str, obj: Any) -> None:
        """Remove an object."""
        if kind == "task":
            self._forget(self.tasks.get(obj.id))
            self._moved(obj)
        else:
            self.moved.pop(obj.id, None)
        getattr(self, f"{kind}s").pop(obj.id, None)

    def task_named(self, name: str) -> Task | None:
        """Resolve a task name as the CLI does. Return None if the name is unknown or ambiguous."""
        services = {one.spec.annotations.name: one for one in self.services.values()} | self.services
        resolver = TaskResolver(
            self.tasks.values(),
            self.tasks.get,
            services.get,
            lambda service_id: self.of_service.get(service_id, {}).values(),
            self.nodes.get,
        )
        try:
            return next(iter(resolver.resolve(name).tasks), None)
        except BadTaskName:
            return None

    def _forget(self, task: Task | None) -> None:
        if task is None:
            return
        for index, key in ((self.of_service, task.service_id), (self.on_node, task.node_id)):
            index[key].pop(task.id, None)
            if not index[key]:
                del index[key]
        self._moved(task)

    def _moved(self, task: Task) -> None:
        for key, table in ((task.service_id, self.services), (task.node_id, self.nodes)):
            if key in table:
                self.moved[key] += 1


class Watched:
    """The cached cluster state. `run` keeps it current; pages read `tables` and wait on `changes`."""

    def __init__(self, session: Session) -> None:
        self.session = session
        self.tables = Tables()
        self.storage = Storage()
        self.problems: list[Problem] = []
        self.events: list[SwarmEvent] = []
        # Why the cached state may be stale; empty while it is current.
        self.stale_reason = "the cluster has not answered yet"
        # Time of the last message from the cluster (seconds since 1970).
        self.heard = 0.0
        self.version = 0
        self._waiting: set[asyncio.Event] = set()
        self._streaming = False

    # --- for pages ------------------------------------------------------------------------------------------------

    @property
    def known(self) -> bool:
        """Whether any state has been read."""
        return bool(self.tables.nodes)

    @property
    def cluster(self) -> Cluster:
        """The Cluster object; empty until it has been read."""
        return next(iter(self.tables.clusters.values()), Cluster())

    async def until_known(self, seconds: float) -> bool:
        """Wait up to `seconds` for the initial state. Return whether it has arrived."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds), aclosing(self.changes(seconds)) as changes:
                while not self.known:
                    await anext(changes)
        return self.known

    def missing(self) -> list[str]:
        """Names of managers that cannot be reached."""
        return sorted(
            node_name(node)
            for node in self.tables.nodes.values()
            if node.HasField("manager_status")
            and node.manager_status.reachability == ManagerStatus.REACHABILITY_UNREACHABLE
        )

    async def changes(self, quiet: float) -> AsyncGenerator[None]:
        """Yield at once, then after each change, or after `quiet` seconds without a change.

        A slow reader skips intermediate states, but always sees the newest.
        """
        changed = asyncio.Event()
        self._waiting.add(changed)
        try:
            while True:
                changed.clear()
                yield
                with suppress(TimeoutError):
                    async with asyncio.timeout(quiet):
                        await changed.wait()
        finally:
            self._waiting.discard(changed)

    def touch(self) -> None:
        """Notify the open pages that the data has changed."""
        self.version += 1
        for event in self._waiting:
            event.set()

    # --- synchronization ------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Keep the cache current until cancelled."""
        async with asyncio.TaskGroup() as group:
            for each in (self._watch, self._poll, self._check_storage, self._poll_problems, self._listen):
                group.create_task(lasting(functools.partial(self._again, each), f"dashboard: {each.__name__}"))

    async def _again(self, once: Callable[[], Any]) -> None:
        while True:
            try:
                await once()
            except grpc.aio.AioRpcError as error:
                if once == self._watch:
                    await self._lost(error)
            await asyncio.sleep(_RETRY_SECONDS)

    async def _watch(self) -> None:
        """Read one stream: first all objects, then changes."""
        # Read the problems first, so that no page reports a healthy cluster before they are known.
        await self._read_problems()
        selectors = [WatchRequest.Selector(kind=kind) for kind in KINDS]
        request = WatchRequest(selectors=selectors, include_existing=True, in_batches=True)
        stream = self.session.control.Watch(request)
        fresh = Tables()
        try:
            async for message in stream:
                self.heard = wall_time()
                if message.kind == StoreAction.KIND_UNSPECIFIED and not message.batch:
                    for node in self.tables.nodes.values():
                        if node.id in fresh.nodes:
                            _merge_response_data(node, fresh.nodes[node.id])
                    self.tables, self.stale_reason, self._streaming = fresh, "", True
                    self.touch()
                else:
                    for change in message.batch or [message]:
                        self._take(fresh, change)
        finally:
            self._streaming = False
            stream.cancel()

    def _take(self, tables: Tables, message: WatchMessage) -> None:
        kind = message.object.WhichOneof("kind")
        if kind not in KINDS:
            # A newer release may send kinds that this one does not show.
            return
        obj = getattr(message.object, kind)
        if message.kind == StoreAction.KIND_REMOVE:
            tables.drop(kind, obj)
        else:
            if kind == "node" and obj.id in tables.nodes:
                _merge_response_data(tables.nodes[obj.id], obj)
            tables.put(kind, obj)
        if tables is self.tables:
            self.touch()

    async def _lost(self, error: grpc.aio.AioRpcError) -> None:
        """Record why the Watch stream broke. If the cache is still empty, fill it with stale reads."""
        self.stale_reason = str(failure_of(error, self.session.host)).removeprefix(DAEMON_SAYS)
        self.touch()
        if not self.known:
            with suppress(grpc.aio.AioRpcError):
                await self._read_old()

    async def _read_old(self) -> None:
        """Read all objects with stale reads, which work without a quorum."""
        control, tables = self.session.control, Tables()
        answers = await asyncio.gather(
            control.ListNodes(ListNodesRequest(), timeout=_CALL_SECONDS),
            control.ListServices(ListServicesRequest(), timeout=_CALL_SECONDS),
            control.ListTasks(ListTasksRequest(), timeout=_CALL_SECONDS),
            control.ListNetworks(ListNetworksRequest(), timeout=_CALL_SECONDS),
            control.ListSecrets(ListSecretsRequest(), timeout=_CALL_SECONDS),
            control.ListConfigs(ListConfigsRequest(), timeout=_CALL_SECONDS),
        )
        for kind, answer in zip(KINDS, answers, strict=False):
            for obj in getattr(answer, f"{kind}s"):
                tables.put(kind, obj)
        tables.put("cluster", (await control.GetCluster(GetClusterRequest(), timeout=_CALL_SECONDS)).cluster)
        self.tables, self.heard = tables, wall_time()
        self.touch()

    async def _poll(self) -> None:
        """Request data that is not in the store: the leader, reachable managers, resource usage of nodes."""
        while True:
            call = self.session.control.ListNodes(ListNodesRequest(with_usage=True), timeout=_CALL_SECONDS)
            answer = await call
            old = stale_reason(await call.trailing_metadata())
            if old:
                self.stale_reason = old
            elif self._streaming:
                self.heard, self.stale_reason = wall_time(), ""
            changed = bool(old)
            for received in answer.nodes:
                known = self.tables.nodes.get(received.id)
                if known is not None and _merge_response_data(received, known):
                    self.tables.moved[received.id] += 1
                    changed = True
            if changed:
                self.touch()
            await asyncio.sleep(_POLL_INTERVAL * (1 + len(answer.nodes) // _MANY_NODES))

    async def _check_storage(self) -> None:
        while True:
            if (storage := await read_storage(self.session)) != self.storage:
                self.storage = storage
                self.touch()
            await asyncio.sleep(_POLL_INTERVAL * (2 + len(storage.homes) // _MANY_NODES))

    async def _poll_problems(self) -> None:
        while True:
            await asyncio.sleep(_POLL_INTERVAL * (1 + len(self.problems) // _MANY_PROBLEMS))
            await self._read_problems()

    async def _read_problems(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_CALL_SECONDS):
                if (problems := await list_problems(self.session)) != self.problems:
                    self.problems = problems
                    self.touch()

    async def _listen(self) -> None:
        """Follow the cluster's events and keep the most recent ones."""
        request = EventsRequest(follow=True)
        request.since.FromSeconds(int(wall_time()) - 3600)
        known_events = {(event.version.index, event.id, event.action) for event in self.events}
        async for event in self.session.control.Events(request):
            if (event.version.index, event.id, event.action) not in known_events:
                self.events = [*self.events[-_MAX_EVENTS:], event]
                self.touch()


def _merge_response_data(received: Node, known: Node) -> bool:
    """Copy the fields that only API responses carry (the store lacks them) to `known`. Return whether any changed."""
    moved = False
    for name in ("manager_status", "usage"):
        if received.HasField(name) != known.HasField(name) or getattr(received, name) != getattr(known, name):
            moved = True
            known.ClearField(name)
            if received.HasField(name):
                getattr(known, name).CopyFrom(getattr(received, name))
    return moved
