"""The page of notifiers and their open alerts. The managers return this list only to admins."""

from collections.abc import Mapping
from typing import Any

import grpc
from aiohttp import web

from flota.client.errors import InvalidInput
from flota.client.text.formatting import seconds_of
from flota.dashboard.rendering.actions import done, field_of
from flota.dashboard.rendering.pages import session_of, show
from flota.dashboard.rendering.problems import problems_of
from flota.specs.messages.notifications import ALL, DEPLOYED, HEARTBEAT, TOPICS, open_alerts, status_text, topics_text
from flota.v1.notifications_pb2 import (
    CreateNotifierRequest,
    ListNotifiersRequest,
    RemoveNotifierRequest,
    TestNotifierRequest,
)

routes = web.RouteTableDef()


@routes.get("/notifications")
async def notifications(request: web.Request) -> web.StreamResponse:
    """All notifiers, and the open alerts."""

    async def make() -> Mapping[str, Any]:
        try:
            listed = (await session_of(request).control.ListNotifiers(ListNotifiersRequest())).notifiers
        except grpc.aio.AioRpcError as error:
            return {"refusal": error.details() or error.code().name}
        return {
            "problems": problems_of(request, "notifier"),
            "choices": TOPICS,
            "alerts": list(dict.fromkeys(text for one in listed for text in open_alerts(one))),
            "notifiers": [
                (one.name, one.scheme, topics_text(one), seconds_of(one.sent_at), status_text(one))
                for one in sorted(listed, key=lambda one: one.name)
            ],
        }

    return await show(request, "notifications.html", make)


@routes.post("/notifications/{name}/test")
async def send_test(request: web.Request) -> web.StreamResponse:
    """Send a test message."""
    name = request.match_info["name"]
    await session_of(request).control.TestNotifier(TestNotifierRequest(name=name))
    return await done(request, f"A message to {name} was delivered")


@routes.post("/notifications")
async def add(request: web.Request) -> web.StreamResponse:
    """Add a notifier or a heartbeat."""
    call = CreateNotifierRequest(name=await field_of(request, "name"), url=await field_of(request, "secret_url"))
    call.topics.extend([HEARTBEAT] if await field_of(request, "heartbeat") else await _topics(request))
    notifier = (await session_of(request).control.CreateNotifier(call)).notifier
    return await done(request, f"Notifier {notifier.name} is added. Send a test to try it.", "/notifications")


async def _topics(request: web.Request) -> list[str]:
    """Return the checked topics. All of them also include those of later releases. Raises InvalidInput."""
    topics = [topic for topic in TOPICS if await field_of(request, f"on_{topic}")]
    if len(topics) == len(TOPICS):
        topics = [ALL]
    if await field_of(request, f"on_{DEPLOYED}"):
        topics.append(DEPLOYED)
    if not topics:
        raise InvalidInput("nothing was added: choose at least one topic")
    return topics


@routes.post("/notifications/{name}/remove")
async def remove(request: web.Request) -> web.StreamResponse:
    """Remove a notifier, and the secret with its URL."""
    name = request.match_info["name"]
    await session_of(request).control.RemoveNotifier(RemoveNotifierRequest(name=name))
    return await done(request, f"Notifier {name} is removed", "/notifications")
