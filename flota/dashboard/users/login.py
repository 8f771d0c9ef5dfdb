"""Login at the dashboard's public route, by invitation link or single sign-on. Both set a session cookie."""

import asyncio
import hmac
import secrets
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote, unquote

import grpc
from aiohttp import web

from flota.base.wall_time import seconds_until
from flota.client.errors import ClientError
from flota.client.text.formatting import capital, seconds_of
from flota.dashboard.access.authentication import PEOPLE, SESSION_COOKIE, UserSessions
from flota.dashboard.access.rights import Rights
from flota.dashboard.rendering.actions import own_path
from flota.dashboard.rendering.pages import CLUSTER, TEMPLATES
from flota.specs.access.dashboard import CALLBACK, host_of
from flota.v1.sessions_pb2 import GetSignOnRequest, OpenSessionRequest
from flota.v1.specs_pb2 import SignOnConfig

routes = web.RouteTableDef()

_SEED_SECONDS = 900
_MAX_NEXT = 300
# SameSite=Lax, so that the browser sends the cookie after following an external link or the OpenID provider's redirect.
# Modifying requests still require the CSRF token.
COOKIE_FLAGS: dict[str, Any] = {"secure": True, "httponly": True, "samesite": "Lax", "path": "/"}
# Calls to the OpenID provider get their own thread pool, so that unauthenticated sign-in attempts cannot exhaust the
# default pool.
_THREADS = web.AppKey("sign-ins", ThreadPoolExecutor)
_MAX_THREADS = 4
_USED = "This link was used already, or has expired."


def add_to(app: web.Application) -> None:
    """Add the routes and their state."""
    app.cleanup_ctx.append(_threads)
    app.router.add_routes(routes)


async def _threads(app: web.Application) -> AsyncIterator[None]:
    app[_THREADS] = ThreadPoolExecutor(_MAX_THREADS, "sign-on")
    yield
    app[_THREADS].shutdown(wait=False, cancel_futures=True)


def closed(request: web.Request, why: str = "", status: int = 401, **more: object) -> web.Response:
    """Return the login page, shown to a browser without a session."""
    people, cluster = request.app[PEOPLE], request.app[CLUSTER].cluster
    shown = {
        "people": people is not None,
        "routed": people is not None and people.is_relayed(request),
        "route": host_of(cluster),
        "sign_on": bool(cluster.spec.dashboard.sign_on.issuer),
        "next": request.raw_path if request.method == "GET" and request.match_info.route.name is None else "/",
        "why": why,
        "is_post": request.method == "POST",
        "invited": None,
        "unsent": "",
    }
    text = request.app[TEMPLATES].get_template("closed.html").render(shown | more)
    return web.Response(text=text, content_type="text/html", status=status)


async def _used(request: web.Request) -> web.Response:
    """Handle an already used invitation link. Users often reopen it from their chat or with the back button."""
    visitor = await sessions_at_route(request).of(request)
    if visitor is None:
        return closed(request, _USED)
    visitor.tell(f"{_USED} You are logged in as {visitor.name}.")
    return web.Response(status=303, headers={"Location": "/"})


def sessions_at_route(request: web.Request) -> UserSessions:
    """Return the users' sessions. Raises HTTPNotFound unless the request came through the reverse proxy."""
    people = request.app[PEOPLE]
    if people is None or not people.is_relayed(request):
        raise web.HTTPNotFound(text="This page exists only at the dashboard's route.")
    return people


@routes.get("/invite/{token}", name="open.invitation")
async def invitation(request: web.Request) -> web.StreamResponse:
    """Show the invitation page. Only its button consumes the link, because chat and mail clients prefetch links."""
    link = await sessions_at_route(request).look_up(request.match_info["token"])
    if link is None or not link.is_link:
        return await _used(request)
    return closed(request, status=200, invited={"name": link.user, "rights": Rights(link.role, tuple(link.stacks))})


@routes.post("/invite/{token}", name="open.invitation")
async def accept(request: web.Request) -> web.StreamResponse:
    """Consume the invitation link and open a session."""
    token = request.match_info["token"]
    if await sessions_at_route(request).look_up(token) is None:
        return await _used(request)
    return await _open(request, OpenSessionRequest(link=token), "/")


@routes.get("/sign-on", name="open.sign-on")
async def begin_sign_on(request: web.Request) -> web.StreamResponse:
    """Redirect the browser to the OpenID provider."""
    from flota.dashboard.access import sign_on

    seed = secrets.token_urlsafe(32)
    try:
        url = await asyncio.wrap_future(request.app[_THREADS].submit(sign_on.begin, *await _provider(request), seed))
    except ClientError as error:
        return closed(request, capital(str(error)), 502)
    response = web.Response(status=303, headers={"Location": url})
    wanted = quote(own_path(request.query.get("next", "")[:_MAX_NEXT]), safe="")
    cookie = _seed_cookie(sign_on.derived(seed, "state"))
    response.set_cookie(cookie, f"{seed}.{wanted}", max_age=_SEED_SECONDS, **COOKIE_FLAGS)
    return response


@routes.get(CALLBACK, name="open.callback")
async def finish_sign_on(request: web.Request) -> web.StreamResponse:
    """Handle the provider's redirect, which carries the authorization code."""
    from flota.dashboard.access import sign_on

    state = request.query.get("state", "")
    seed, _, wanted = request.cookies.get(_seed_cookie(state), "").partition(".")
    if not (seed + state).isascii() or not seed or not hmac.compare_digest(sign_on.derived(seed, "state"), state):
        if await sessions_at_route(request).of(request) is not None:
            # The user is already signed in, and got here with the back button.
            return web.Response(status=303, headers={"Location": "/"})
        return closed(request, "This sign-in was begun in another browser, or too long ago.")
    response = await _redeem(request, seed, own_path(unquote(wanted)))
    response.del_cookie(_seed_cookie(state), **COOKIE_FLAGS)
    return response


def _seed_cookie(state: str) -> str:
    """Return a cookie name that is unique to one sign-in, because several tabs may be signing in at once."""
    return f"{SESSION_COOKIE}-sign-on-{state[:8]}"


async def _redeem(request: web.Request, seed: str, then: str) -> web.Response:
    from flota.dashboard.access import sign_on

    if "code" not in request.query:
        reason = request.query.get("error_description") or request.query.get("error", "no reason")
        return closed(request, f"The provider has refused: {reason[:300]}")
    config, callback = await _provider(request)
    # RFC 9207: never send one provider's code to another provider.
    if request.query.get("iss", config.issuer) != config.issuer:
        return closed(request, "The answer is not from this swarm's provider.")
    try:
        call = request.app[_THREADS].submit(sign_on.finish, config, callback, seed, request.query["code"])
        claims = await asyncio.wrap_future(call)
    except ClientError as error:
        return closed(request, capital(str(error)), 502)
    return await _open(request, OpenSessionRequest(claims=claims), then)


async def _provider(request: web.Request) -> tuple[SignOnConfig, str]:
    """Return the OpenID provider's settings and the callback URL. Raises HTTPNotFound."""
    sessions_at_route(request)
    watched = request.app[CLUSTER]
    config = (await watched.session.sessions.GetSignOn(GetSignOnRequest(), timeout=10)).config
    if not config.issuer:
        raise web.HTTPNotFound(text="This swarm has no single sign-on.")
    return config, f"https://{host_of(watched.cluster)}{CALLBACK}"


async def _open(request: web.Request, proof: OpenSessionRequest, then: str) -> web.Response:
    proof.address = sessions_at_route(request).address_of(request)
    try:
        answer = await request.app[CLUSTER].session.sessions.OpenSession(proof, timeout=30)
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.NOT_FOUND:
            return closed(request, _USED)
        if error.code() == grpc.StatusCode.PERMISSION_DENIED:
            return closed(request, capital(error.details() or ""), 403)
        raise
    response = web.Response(status=303, headers={"Location": then})
    life = int(seconds_until(seconds_of(answer.session.expires_at)))
    response.set_cookie(SESSION_COOKIE, answer.token, max_age=max(life, 60), **COOKIE_FLAGS)
    return response
