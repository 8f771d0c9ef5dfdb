"""The page of notifiers and their open alerts. The managers return this list only to admins."""

from collections.abc import Mapping
from typing import Any

import grpc
from aiohttp import web

from flota.client.text.formatting import seconds_of
from flota.dashboard.rendering.actions import done
from flota.dashboard.rendering.pages import session_of, show
from flota.dashboard.rendering.problems import problems_of
from flota.specs.messages.notifications import open_alerts, status_text, topics_text
from flota.v1.notifications_pb2 import ListNotifiersRequest, TestNotifierRequest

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
