"""The webhook that a git server calls after a push. The leader verifies the signature and then polls the branch."""

import grpc
from aiohttp import web

from flota.dashboard.rendering.pages import CLUSTER
from flota.v1.following_pb2 import StackWebhookRequest

routes = web.RouteTableDef()

# GitHub's signature header (also sent by Gitea and Forgejo), Bitbucket's, and that of Gogs.
_SIGNATURES = ("X-Hub-Signature-256", "X-Hub-Signature", "X-Gogs-Signature")


@routes.post("/hooks/stacks/{name}", name="git-hook")
async def pushed(request: web.Request) -> web.StreamResponse:
    """Forward a push webhook to the leader. Its signature authorizes it, so it needs no session."""
    signature = next((request.headers[name] for name in _SIGNATURES if name in request.headers), "")
    token = request.headers.get("X-Gitlab-Token", "")
    standard = [request.headers.get(f"Webhook-{name}", "") for name in ("Id", "Timestamp", "Signature")]
    if not "".join([signature, token, *standard, request.match_info["name"]]).isprintable():
        raise web.HTTPBadRequest
    call = StackWebhookRequest(
        name=request.match_info["name"],
        body=await request.read(),
        signature=signature.removeprefix("sha256="),
        token=token,
    )
    call.webhook_id, call.webhook_timestamp, call.webhook_signature = standard
    try:
        await request.app[CLUSTER].session.control.StackWebhook(call)
    except grpc.aio.AioRpcError as error:
        status = 404 if error.code() == grpc.StatusCode.NOT_FOUND else 502
        return web.json_response({"looking": False, "error": error.details()}, status=status)
    return web.json_response({"looking": True}, status=202)
