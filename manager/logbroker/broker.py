"""The Logs and LogBroker services on the leader. They pass each RPC to the current term's state (term.py)."""

from collections.abc import AsyncIterator
from typing import Any

from flota.manager.logbroker.collectors import collector_of
from flota.manager.logbroker.missing_nodes import attribute_to_tasks
from flota.manager.logbroker.selection import limit_to_stacks
from flota.manager.logbroker.term import Term
from flota.manager.store import Store
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import Unavailable
from flota.v1 import logs_pb2_grpc
from flota.v1.logs_pb2 import (
    GetLogCollectorsRequest,
    GetLogCollectorsResponse,
    ListenSubscriptionsRequest,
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
        return GetLogCollectorsResponse(collectors={name: collector_of(self._store, name, node_id) for name in names})
