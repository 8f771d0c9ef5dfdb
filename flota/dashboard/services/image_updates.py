"""Updates a service to the newest image of its tag, on a click or when CI calls the service's webhook.

The cluster stores a digest of each webhook's token in a hidden config. The token allows only this update, with the
rights of the user who created the webhook (manager/access/webhooks.py).
"""

import copy
import hashlib
import secrets
from collections.abc import Awaitable, Callable, Mapping

import grpc
from aiohttp import web

from flota.client import lookup
from flota.client.errors import ClientError
from flota.client.findings import findings_of
from flota.client.images.image_pins import UNPINNED, pin
from flota.client.retry import retry_on_conflict
from flota.client.session import Session
from flota.dashboard.access.authentication import PEOPLE
from flota.dashboard.rendering.actions import done, show_once, warner
from flota.dashboard.rendering.pages import CLUSTER, session_of
from flota.dashboard.rendering.questions import confirm_warnings
from flota.dashboard.services import services
from flota.rpc.forward import WEBHOOK_KEY
from flota.specs.access.dashboard import host_of
from flota.specs.access.ownership import HOOK, HOOK_SERIAL, HOOK_SERVICE, HOOK_USER
from flota.specs.images.image_references import ImageReference
from flota.specs.stacks.stack_records import RECORD
from flota.v1.control_pb2 import CreateConfigRequest, RemoveConfigRequest, UpdateServiceRequest
from flota.v1.objects_pb2 import Service
from flota.v1.specs_pb2 import ConfigSpec

routes = web.RouteTableDef()

_HOOK_DIGEST = "flota.dashboard.digest"


async def take_newest(
    session: Session,
    wanted: str,
    *,
    by_webhook: bool = False,
    review: Callable[[Service], Awaitable[None]] | None = None,
) -> tuple[bool, list[str]]:
    """Update a service to the current image of its tag. Returns whether that changed it, and warnings.

    `review` first gets the service with its new image, and may raise to prevent the update.
    """
    warnings: list[str] = []

    async def once() -> bool:
        service = await lookup.service(session, wanted)
        before = service.spec.task.container.image
        name = ImageReference.parse(before)
        if name.digest and not name.tag:
            raise ClientError(f"{before} names no tag: what is newer than it cannot be known")
        stored = copy.deepcopy(service.spec)
        service.spec.task.container.image = before.partition("@")[0]
        warnings[:] = await pin(session, service.spec, stored)
        after = service.spec.task.container.image
        if (warnings and "@" not in after) or after == before:
            # Leave the service unchanged if the registry did not answer, or if the image is already the newest.
            warnings[:] = [warning.replace(UNPINNED, "") for warning in warnings]
            return False
        if review is not None:
            await review(service)
        response = await session.control.UpdateService(
            UpdateServiceRequest(service_id=service.id, version=service.meta.version, spec=service.spec),
            metadata=((WEBHOOK_KEY, "true"),) if by_webhook else (),
        )
        warnings.extend(findings_of(response))
        return True

    return await retry_on_conflict(once), warnings


@routes.post("/services/{name}/newest")
@routes.post("/services/{name}/newest/check")
async def newest(request: web.Request) -> web.StreamResponse:
    """Update the service to its newest image when the user clicks the button."""
    name = request.match_info["name"]

    async def review(service: Service) -> None:
        findings = await services.update_findings(request, service, UpdateServiceRequest(spec=service.spec))
        await confirm_warnings(request, f"Update {name} to the newest image?", "Update image", findings)

    changed, warnings = await take_newest(session_of(request), name, review=review)
    if warnings and not changed:
        raise ClientError(f"nothing was changed: {warnings[0]}")
    for warning in warnings:
        warner(request)(warning)
    if not changed:
        return await done(request, f"{name} has the newest image")
    return await services.changed(request, name, f"{name} is updated to the newest image")


async def _forget_hooks(request: web.Request, service: Service) -> None:
    for config in [*request.app[CLUSTER].tables.configs.values()]:
        if services.is_hook(config, service.id):
            await session_of(request).control.RemoveConfig(RemoveConfigRequest(config_id=config.id))


@routes.post("/services/{name}/hook")
async def make_hook(request: web.Request) -> web.StreamResponse:
    """Create a webhook URL for CI. The cluster stores only the token's digest, so the URL is shown once."""
    session = session_of(request)
    service = await lookup.service(session, request.match_info["name"])
    await _forget_hooks(request, service)
    token = secrets.token_urlsafe(24)
    spec = ConfigSpec(data=b"hook")
    spec.annotations.name = f"{service.id}.hook"
    digest = hashlib.sha256(token.encode()).hexdigest()
    spec.annotations.labels.update({RECORD: HOOK, HOOK_SERVICE: service.id, _HOOK_DIGEST: digest})
    await session.control.CreateConfig(CreateConfigRequest(spec=spec))
    name, route = service.spec.annotations.name, host_of(request.app[CLUSTER].cluster)
    origin = f"https://{route}" if route else f"{request.scheme}://{request.host}"
    return show_once(request, "hook.html", {"name": name, "url": f"{origin}/hooks/{token}"}, f"/services/{name}")


@routes.post("/services/{name}/hook/remove")
async def remove_hook(request: web.Request) -> web.StreamResponse:
    """Remove the webhook."""
    await _forget_hooks(request, await lookup.service(session_of(request), request.match_info["name"]))
    return await done(request, "The webhook is removed")


async def _update_as_owner(request: web.Request, labels: Mapping[str, str]) -> tuple[bool, list[str]]:
    people, own, user = request.app[PEOPLE], request.app[CLUSTER].session, labels.get(HOOK_USER, "")
    if people is not None:
        async with people.acting_for(request, user, labels.get(HOOK_SERIAL, "")) as session:
            return await take_newest(session, labels[HOOK_SERVICE], by_webhook=True)
    if user and own.host.startswith("unix:"):
        raise ClientError(
            f"this webhook is user {user}'s, and this dashboard is root's: call it on a manager's dashboard"
        )
    return await take_newest(own, labels[HOOK_SERVICE], by_webhook=True)


@routes.post("/hooks/{token}", name="hook")
async def hook(request: web.Request) -> web.StreamResponse:
    """The webhook that CI calls after pushing an image: authorized by its token, without a session."""
    digest = hashlib.sha256(request.match_info["token"].encode()).hexdigest()
    for config in request.app[CLUSTER].tables.configs.values():
        labels = config.spec.annotations.labels
        if labels.get(RECORD) == HOOK and labels.get(_HOOK_DIGEST) == digest:
            try:
                changed, warnings = await _update_as_owner(request, labels)
            except (ClientError, grpc.aio.AioRpcError) as error:
                text = error.details() if isinstance(error, grpc.aio.AioRpcError) else str(error)
                return web.json_response({"updated": False, "error": text}, status=502)
            if warnings and not changed:
                return web.json_response({"updated": False, "error": warnings[0]}, status=502)
            return web.json_response({"updated": changed} | ({"warning": warnings[0]} if warnings else {}))
    return web.json_response({"updated": False, "error": "no such webhook"}, status=404)
