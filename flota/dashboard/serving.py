"""The web server: access control, security headers, and background tasks for the pages.

It listens on loopback only, or on a manager for users and reverse proxies (authentication.py). A request needs a Host
header that names this server (against DNS rebinding), and a session cookie or a certificate. A modifying request also
needs the session's CSRF token. Routes named `open.…` need no session.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import grpc
from aiohttp import web

from flota.base.background import lasting
from flota.base.processes.unused_memory import give_back_memory
from flota.base.wall_time import wall_time
from flota.client.errors import ClientError, Missing, status_of
from flota.client.session import Session
from flota.client.text.formatting import capital
from flota.dashboard.access.access import Visitors, is_right
from flota.dashboard.access.authentication import PEOPLE, SESSION_COOKIE, UserSessions
from flota.dashboard.access.rights import Rights
from flota.dashboard.overview import history, overview
from flota.dashboard.rendering import actions
from flota.dashboard.rendering.actions import JOBS, Jobs, own_path, reason_of, refuse, unsent
from flota.dashboard.rendering.pages import (
    CLUSTER,
    FIGURES,
    FORM_TARGET,
    TEMPLATES,
    VIEWS,
    VISITOR,
    environment,
    prepare,
    read_assets,
)
from flota.dashboard.resources import resources, secret_forms
from flota.dashboard.services import image_updates, log_pages, service_form, service_page, services, shell
from flota.dashboard.services.addresses import ADDRESSES, Addresses
from flota.dashboard.stacks import editor, following, git_hooks, stacks
from flota.dashboard.state import usage_file
from flota.dashboard.state.cluster import Watched
from flota.dashboard.state.periods import STEP
from flota.dashboard.state.usage_history import Figures
from flota.dashboard.state.view_models import Views
from flota.dashboard.swarm import nodes, notifications
from flota.dashboard.users import cli_login, login, users
from flota.dashboard.users.login import closed
from flota.dashboard.volumes import backup_plans, backup_targets, volume_recovery, volumes
from flota.dashboard.volumes.volume_sizes import SIZES, VolumeSizes
from flota.specs.access.dashboard import host_of
from flota.specs.enums import settle_enums
from flota.specs.syntax.units import format_size
from flota.v1.users_pb2 import GetCallerRequest

type Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]

VISITORS = web.AppKey("visitors", Visitors)
COOKIE = web.AppKey("cookie", str)
_HOSTS: web.AppKey[frozenset[str]] = web.AppKey("hosts", frozenset)
_USAGE: web.AppKey[Path | None] = web.AppKey("usage")
# Limit of a request body: the largest one is a stack's file.
_MAX_BYTES = 4 << 20
_FORGET_SECONDS = 60.0
# Seconds after the start of a step at which it is recorded. A timer that fires early would record a step twice.
_TIMER_MARGIN = 0.01
# The fraction of a core that counting replicas between steps may take.
_RECORDING_SHARE = 0.01
_FIRST_STATE_SECONDS = 5.0
_THIS_MACHINE = ("127.0.0.1", "localhost", "[::1]")
_NOT_ALLOWED = (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)
_CHANGES = ("POST", "PUT", "PATCH", "DELETE")
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; font-src 'self'; img-src 'self'; connect-src 'self'; "
        "form-action 'self'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    # With no-referrer, browsers would submit forms with `Origin: null`.
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Permissions-Policy": "camera=(), microphone=(), geolocation=()",
}

# Sent only over TLS, where browsers present the user's certificate even if another site opens the page. On loopback,
# the SameSite=Strict cookie already keeps other sites out. There the header would only add 70 ms or more, because it
# makes the browser start a new process.
_SECURE_HEADERS = {"Cross-Origin-Opener-Policy": "same-origin"}


def make_app(
    session: Session,
    port: int,
    names: Sequence[str] = _THIS_MACHINE,
    connect: Callable[[str, str], Session] | None = None,
    usage: Path | None = None,
) -> web.Application:
    """Build the application for a server with the host names `names`.

    On a manager, `connect` creates a client for a user name and certificate serial number. `usage` is the file that
    stores the charts' data.
    """
    app = web.Application(middlewares=[_explain, _guard], client_max_size=_MAX_BYTES)
    app[VISITORS] = Visitors()
    # Browsers send a host's cookies to all its ports: each dashboard has its own cookie name.
    app[COOKIE] = f"flota-{port}"
    app[_HOSTS] = frozenset(f"{name}:{port}" for name in names)
    app[_USAGE] = usage
    app[TEMPLATES] = environment()
    app[CLUSTER] = Watched(session)
    app[PEOPLE] = UserSessions(app[CLUSTER], connect) if connect is not None else None
    app[ADDRESSES] = Addresses(app[CLUSTER])
    app[FIGURES] = Figures(session)
    app[VIEWS] = Views(lambda: app[CLUSTER].problems)
    app[JOBS] = Jobs()
    app[SIZES] = VolumeSizes(app[CLUSTER], app[JOBS])
    app.on_response_prepare.append(_add_headers)
    app.cleanup_ctx.append(_work)
    app.router.add_get("/assets/{mark}/{name}", _asset, name="open.asset")
    app.router.add_get("/enter/{word}", _enter, name="open.link")
    app.router.add_post("/leave", _leave, name="leave")
    login.add_to(app)
    for part in (
        actions,
        overview,
        history,
        services,
        service_page,
        service_form,
        secret_forms,
        users,
        cli_login,
        image_updates,
        git_hooks,
        stacks,
        editor,
        following,
        nodes,
        notifications,
        resources,
        volumes,
        volume_recovery,
        backup_plans,
        backup_targets,
        log_pages,
        shell,
    ):
        app.router.add_routes(part.routes)
    return app


async def _work(app: web.Application) -> AsyncIterator[None]:
    """Background tasks, while the pages are served."""
    settle_enums()
    cluster, figures, people, usage = app[CLUSTER], app[FIGURES], app[PEOPLE], app[_USAGE]
    if usage is not None:
        await asyncio.to_thread(usage_file.load, figures, usage)

    async def forget() -> None:
        while True:
            await asyncio.sleep(_FORGET_SECONDS)
            tables = cluster.tables
            if not cluster.stale_reason:
                figures.forget({*tables.tasks, *tables.services, *tables.nodes}, wall_time())

    async def record() -> None:
        while True:
            await asyncio.sleep(STEP - wall_time() % STEP + _TIMER_MARGIN)
            views = app[VIEWS].services(cluster.tables)
            figures.record(views, wall_time())
            if not cluster.stale_reason:
                figures.record_replicas(views, wall_time())

    async def record_short_outages() -> None:
        async for _ in cluster.changes(_FORGET_SECONDS):
            begun = time.thread_time()
            if not cluster.stale_reason:
                figures.record_replicas(app[VIEWS].services(cluster.tables), wall_time())
            await asyncio.sleep((time.thread_time() - begun) / _RECORDING_SHARE)

    async def view() -> None:
        """Build the views before the first request needs them. With 20,000 tasks, that takes a while."""
        async for _ in cluster.changes(_FORGET_SECONDS):
            if cluster.known:
                app[VIEWS].services(cluster.tables)
                app[VIEWS].nodes(cluster.tables)
                return

    runs: dict[str, Callable[[], Awaitable[None]]] = {
        "cluster": cluster.run,
        "prepare": prepare,
        "view": view,
        "figures": figures.run,
        "forget": forget,
        "record": record,
        "short outages": record_short_outages,
        "unused memory": give_back_memory,
    }
    if people is not None:
        runs["sessions"] = people.end_streams
    if usage is not None:
        runs["usage"] = lambda: usage_file.keep(figures, usage)
    work = [asyncio.create_task(lasting(run, f"dashboard: {name}")) for name, run in runs.items()]
    yield
    for each in work:
        each.cancel()
    await app[JOBS].close()
    await asyncio.gather(*work, return_exceptions=True)
    if usage is not None:
        await usage_file.save(figures, usage)
    if people is not None:
        await people.close()


# --- access control ---------------------------------------------------------------------------------------------------


@web.middleware
async def _guard(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Check host, session and CSRF token."""
    hosts, people = request.app[_HOSTS], request.app[PEOPLE]
    if people is not None and people.is_relayed(request) and (route := host_of(request.app[CLUSTER].cluster)):
        hosts = frozenset((route, f"{route}:443"))
    if request.headers.get("Host", "").lower() not in hosts:
        names = ", ".join(sorted(hosts))
        raise web.HTTPMisdirectedRequest(text=f"This server answers to these names only: {names}\n")
    kind = request.match_info.route.name or ""
    if kind in ("hook", "git-hook"):
        return await handler(request)
    if request.method in _CHANGES or "Upgrade" in request.headers:
        origin = request.headers.get("Origin", "")
        if origin and origin.lower() != f"{request.scheme}://{request.headers['Host'].lower()}":
            raise web.HTTPForbidden(text="This comes from another site.\n")
    if kind.startswith("open."):
        return await handler(request)
    if people is not None:
        visitor = await people.of(request)
    else:
        visitor = request.app[VISITORS].of(request.cookies.get(request.app[COOKIE], ""))
    if visitor is None:
        why = "Your session has ended: nothing was changed." if request.method in _CHANGES and kind != "leave" else ""
        return closed(request, why, 401, **await unsent(request))
    request[VISITOR] = visitor
    if request.method in _CHANGES and not is_right(visitor, str((await request.post()).get("csrf", ""))):
        why = "Nothing was changed. The page was too old, or not this server's: load it again."
        return _failed(request, 403, "Request refused", why, await unsent(request))
    if kind != "leave" and not await request.app[CLUSTER].until_known(_FIRST_STATE_SECONDS):
        return await _nothing_known(request)
    task = asyncio.current_task()
    # A change completes even if its session ends. A WebSocket does not, whichever method has opened it.
    if task is None or (request.method in _CHANGES and "Upgrade" not in request.headers):
        return await handler(request)
    visitor.requests.add(task)
    try:
        return await handler(request)
    finally:
        visitor.requests.discard(task)


@web.middleware
async def _explain(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Handle errors: show a form's error on the form's page, and any other error on an error page."""
    try:
        return await handler(request)
    except (ClientError, grpc.aio.AioRpcError) as error:
        text = reason_of(request, error)
        if request.method == "POST" and VISITOR in request:
            return await refuse(request, capital(text))
        if isinstance(error, grpc.aio.AioRpcError) and error.code() in _NOT_ALLOWED:
            return _failed(request, 403, "Access denied", text, await unsent(request))
        if status_of(error) == "NOT_FOUND" or isinstance(error, Missing):
            return _failed(request, 404, "Not found", capital(text), await unsent(request))
        # A status does not tell whether the managers, a node, a registry or a backup target has failed. The text does.
        return _failed(request, 502, "This page cannot be shown", capital(text), await unsent(request))
    except web.HTTPRequestEntityTooLarge:
        why = f"Nothing was changed. A form may have {format_size(_MAX_BYTES)} at most, its files included."
        return _failed(request, 413, "Request too large", why)
    except web.HTTPClientError as error:
        title = "Not found" if error.status == 404 else "Request refused"
        # Another site's form is refused before its session is known, and must not put its text on this page.
        return _failed(
            request, error.status, title, error.text or "", await unsent(request) if VISITOR in request else {}
        )


def _failed(request: web.Request, status: int, title: str, text: str, form: Mapping[str, str] = {}) -> web.Response:
    shown = {"unsent": "", "next": "/", **form, "is_post": request.method == "POST"}
    page = request.app[TEMPLATES].get_template("failed.html").render(shown, title=title, text=text)
    return web.Response(text=page, content_type="text/html", status=status)


async def _nothing_known(request: web.Request) -> web.Response:
    """Return an error page. Without the cluster's state, other pages would show a healthy cluster with no services."""
    why = capital(request.app[CLUSTER].stale_reason)
    response = _failed(request, 503, "The cluster does not answer", why, await unsent(request))
    if request.method == "GET":
        response.headers["Refresh"] = f"2; url={own_path(request.rel_url.raw_path_qs)}"
    return response


async def _add_headers(request: web.Request, response: web.StreamResponse) -> None:
    for name, value in (HEADERS | _SECURE_HEADERS if request.secure else HEADERS).items():
        response.headers.setdefault(name, value)
    if FORM_TARGET in request:
        policy = HEADERS["Content-Security-Policy"].replace("form-action", f"form-action {request[FORM_TARGET]}")
        response.headers["Content-Security-Policy"] = policy
    response.headers.setdefault("Cache-Control", "no-store")


async def _enter(request: web.Request) -> web.StreamResponse:
    """Open a login link: set the session cookie and render the overview page.

    A redirect would not work: if the link was opened from another site, browsers follow it without the cookie.
    """
    visitors, name = request.app[VISITORS], request.app[COOKIE]
    cookie = visitors.enter(request.match_info["word"])
    visitor = visitors.of(cookie) if cookie else None
    if cookie is None or visitor is None:
        if visitors.of(request.cookies.get(name, "")) is not None:
            # The link was opened twice in this browser.
            raise web.HTTPSeeOther("/")
        return closed(request)
    visitor.rights = await _own_rights(request.app[CLUSTER].session)
    first = request.clone(rel_url="/")
    first[VISITOR] = visitor
    is_known = await request.app[CLUSTER].until_known(_FIRST_STATE_SECONDS)
    response = await overview.overview(first) if is_known else await _nothing_known(first)
    response.set_cookie(name, cookie, httponly=True, samesite="Strict", path="/")
    return response


async def _own_rights(session: Session) -> Rights:
    """Return the rights of the user who runs this process.

    If they are unknown, assume admin rights. That is safe, because the managers authorize each call.
    """
    if session.remote:
        with suppress(grpc.aio.AioRpcError):
            user = (await session.users.GetCaller(GetCallerRequest(), timeout=5)).user
            return Rights(user.role, tuple(user.stacks)) if user.name else Rights()
    return Rights()


async def _leave(request: web.Request) -> web.StreamResponse:
    if (people := request.app[PEOPLE]) is not None:
        response = web.Response(status=303, headers={"Location": "/"})
        try:
            await people.leave(request[VISITOR])
        except grpc.aio.AioRpcError:
            why = "This browser is logged out. The managers did not answer, and keep the session until it expires."
            response = closed(request, why, 200)
        response.del_cookie(SESSION_COOKIE, **login.COOKIE_FLAGS)
        return response
    request.app[VISITORS].leave(request.cookies.get(request.app[COOKIE], ""))
    response = closed(request)
    response.set_status(200)
    response.del_cookie(request.app[COOKIE], path="/")
    return response


async def _asset(request: web.Request) -> web.StreamResponse:
    asset = read_assets().get(request.match_info["name"])
    if asset is None or asset.mark != request.match_info["mark"]:
        raise web.HTTPNotFound(text="no such file")
    response = web.Response(body=asset.data, content_type=asset.type)
    response.headers["Cache-Control"] = "public, max-age=31536000, immutable"
    response.headers["Vary"] = "Accept-Encoding"
    if asset.packed is not asset.data and "gzip" in request.headers.get("Accept-Encoding", ""):
        response.body = asset.packed
        response.headers["Content-Encoding"] = "gzip"
    return response
