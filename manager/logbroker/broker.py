"""The Logs and LogBroker services on the leader. They pass streams to the current term's state (term.py)."""

from collections.abc import AsyncIterator, Mapping
from typing import Any
from urllib.parse import urlsplit

from flota.manager.logbroker.missing_nodes import attribute_to_tasks
from flota.manager.logbroker.selection import limit_to_stacks
from flota.manager.logbroker.term import Term
from flota.manager.orchestrator.model.tasks import log_driver_of
from flota.manager.store import Store
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import Unavailable
from flota.specs.access.ownership import queue_owner
from flota.specs.logs import log_drivers
from flota.v1 import logs_pb2_grpc
from flota.v1.logs_pb2 import (
    GetLogCollectorsRequest,
    GetLogCollectorsResponse,
    ListenSubscriptionsRequest,
    LogCollector,
    PublishLogsMessage,
    PublishLogsResponse,
    SubscribeLogsMessage,
    SubscribeLogsRequest,
    SubscriptionMessage,
)

# The timeout in seconds for a node's response.
ANSWER_LIMIT = 5.0
# GetLogCollectors ignores further names.
_MAX_SERVICES = 1000

_PUBLIC_PATHS = ("", "/loki/api/v1/push", "/api/prom/push")


class LogBroker(logs_pb2_grpc.LogsServicer, logs_pb2_grpc.LogBrokerServicer):
    """The servicer for both log services. Call `run` while this manager leads."""

    name = "log broker"

    def __init__(self, store: Store, *, answer_limit: float = ANSWER_LIMIT) -> None:
        """`answer_limit` is the timeout in seconds after which an unresponsive node's lines are skipped."""
        self._store = store
        self._limit = answer_limit
        self._term: Term | None = None

    async def run(self) -> None:
        """Runs until cancelled; then open subscriptions end with Unavailable."""
        self._term = term = Term(self._store, self._limit)
        try:
            await term.run()
        finally:
            self._term = None
            term.end(Unavailable("this manager does not lead any longer: try again"))

    def _now(self) -> Term:
        if self._term is None:
            raise Unavailable("this manager does not lead: try again")
        return self._term

    async def SubscribeLogs(self, request: SubscribeLogsRequest, context: Any) -> AsyncIterator[SubscribeLogsMessage]:
        """Raises InvalidArgument, NotFound, PermissionDenied, FailedPrecondition, Unavailable (leadership was lost)."""
        await self._store.catch_up()
        term = self._now()
        limit_to_stacks(request.selector, current_caller(), self._store)
        subscription = term.subscribe(request)
        try:
            async for message in subscription.messages():
                if message.missing_nodes:
                    attribute_to_tasks(message, request.selector, self._store)
                yield message
        finally:
            term.unsubscribe(subscription)

    async def ListenSubscriptions(
        self, request: ListenSubscriptionsRequest, context: Any
    ) -> AsyncIterator[SubscriptionMessage]:
        """Stream subscriptions to a worker. Raises Unavailable, FailedPrecondition (replaced by another stream)."""
        term, node_id = self._now(), current_caller().node_id
        listener = term.listen(node_id)
        try:
            # Let the worker know that its stream is registered.
            await context.send_initial_metadata(())
            async for message in listener.messages():
                yield message
        finally:
            term.stop_listening(node_id, listener)

    async def PublishLogs(self, requests: AsyncIterator[PublishLogsMessage], context: Any) -> PublishLogsResponse:
        """Raises Unavailable, PermissionDenied."""
        await self._now().publish(current_caller().node_id, requests)
        return PublishLogsResponse()

    async def GetLogCollectors(self, request: GetLogCollectorsRequest, context: Any) -> GetLogCollectorsResponse:
        """Raises Unavailable."""
        await self._store.catch_up()
        node_id = current_caller().node_id
        names = set(request.service_names[:_MAX_SERVICES])
        return GetLogCollectorsResponse(collectors={name: _collector_of(self._store, name, node_id) for name in names})


def _collector_of(store: Store, service_name: str, node_id: str) -> LogCollector:
    """Return where the service ships its logs now; empty if it has no collector, or if the node may not know it."""
    service = store.services.by_name(service_name)
    if service is None:
        return LogCollector()
    driver = log_driver_of(service.spec.task, store.cluster)
    if driver is None or driver.name not in log_drivers.REMOTE:
        return LogCollector()
    options = log_drivers.collector_options(driver.name, driver.options)
    if _has_credentials(options) and all(task.node_id != node_id for task in store.tasks.by("service", service.id)):
        return LogCollector()
    return LogCollector(driver=driver.name, options=options, owner=queue_owner(service.spec.annotations))


def _has_credentials(options: Mapping[str, str]) -> bool:
    """A URL can hold a password before its host, or a token in its path or query."""
    path = urlsplit(options.get("loki-url", "")).path.rstrip("/")
    return path not in _PUBLIC_PATHS or any("@" in value or "?" in value for value in options.values())
