"""Notifiers: create, list, remove, and send a test message."""

from functools import partial
from typing import Any

from flota.manager.control.base import ControlBase
from flota.manager.controllers.notifications import delivery
from flota.manager.controllers.notifications.outbox import after_test, messages_for_test
from flota.manager.operations.swarm import notifiers
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.messages.notifications import HEARTBEAT
from flota.v1.notifications_pb2 import (
    CreateNotifierRequest,
    CreateNotifierResponse,
    ListNotifiersRequest,
    ListNotifiersResponse,
    RemoveNotifierRequest,
    RemoveNotifierResponse,
    TestNotifierRequest,
    TestNotifierResponse,
)


class Notifiers(ControlBase):
    """The calls about notifiers."""

    async def CreateNotifier(self, request: CreateNotifierRequest, context: Any) -> CreateNotifierResponse:
        """Raises InvalidArgument, AlreadyExists, FailedPrecondition."""
        id, name, url, topics = self._id_for(request), request.name, request.url, request.topics
        scheme = notifiers.check_request(name, url, topics)
        try:
            if HEARTBEAT not in topics and (error := await delivery.url_error(url)):
                hint = "; a plain webhook is json:// or jsons://" if scheme.startswith("http") else ""
                raise InvalidArgument.of("URL", f"{scheme}://…", error.rstrip(".") + hint)
        except delivery.NoAnswer as error:
            raise FailedPrecondition(f"the URL cannot be checked: {error}") from None
        made = await self._operate(lambda tx, op: notifiers.create_notifier(tx, op, id, name, url, topics))
        return CreateNotifierResponse(notifier=made)

    async def ListNotifiers(self, request: ListNotifiersRequest, context: Any) -> ListNotifiersResponse:
        """Return all notifiers, without their URLs."""
        return ListNotifiersResponse(notifiers=(await self._fresh()).notifiers)

    async def RemoveNotifier(self, request: RemoveNotifierRequest, context: Any) -> RemoveNotifierResponse:
        """Raises NotFound."""
        await self._operate(lambda tx, op: notifiers.remove_notifier(tx, op, request.name))
        return RemoveNotifierResponse()

    async def TestNotifier(self, request: TestNotifierRequest, context: Any) -> TestNotifierResponse:
        """Send a test message, and record the result. Raises NotFound, FailedPrecondition (not sent)."""
        tx = (await self._fresh()).trial()
        notifier = notifiers.named(tx, request.name)
        url = notifiers.url_of(tx, notifier)
        error = ""
        for message in messages_for_test(notifier):
            if error := await delivery.deliver(url, message):
                break
        tested = partial(after_test, now=self._clock.now(), error=error)
        await self._store.update(lambda tx: notifiers.change_state(tx, notifier.id, tested))
        if error:
            raise FailedPrecondition(f"the message to {notifier.name} was not delivered: {error}")
        return TestNotifierResponse()
