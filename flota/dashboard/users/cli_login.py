"""The dashboard's side of `flota context add --sso`: asks the user for consent, then issues a certificate.

The client's side is flota/client/users/sign_on.py.
"""

import re
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

import grpc
from aiohttp import web
from google.protobuf import json_format

from flota.dashboard.rendering.actions import field_of
from flota.dashboard.rendering.pages import CLUSTER, FORM_TARGET, browser_session_of, show
from flota.dashboard.users.login import sessions_at_route
from flota.specs.access.dashboard import CERTIFICATE_PATH, CHALLENGE, CONSENT_PATH, check_code_of
from flota.v1.sessions_pb2 import CreateCodeRequest, RedeemCodeRequest

routes = web.RouteTableDef()

_CALL_SECONDS = 20.0
_MAX_FIELD = 16 << 10
_STATE = re.compile(r"[\w-]{16,128}", re.ASCII)


def _asked(request: web.Request) -> tuple[str, str, str]:
    """Return the redirect origin, the state and the PKCE challenge of the request. Raises HTTPClientError.

    The redirect host is always 127.0.0.1, so an authorization code never leaves the user's machine.
    """
    sessions_at_route(request)
    port, state, challenge = (request.query.get(name, "") for name in ("port", "state", "code_challenge"))
    is_port = re.fullmatch("[0-9]{4,5}", port) and 1024 <= int(port) <= 65535
    if not (is_port and _STATE.fullmatch(state) and CHALLENGE.fullmatch(challenge)):
        raise web.HTTPBadRequest(text="This link is incomplete: open the whole one that flota context add printed.")
    user = request.app[CLUSTER].cluster.users.get(browser_session_of(request).name)
    if user is not None and not user.subject:
        raise web.HTTPForbidden(text=f"You are logged in as {user.name}, who is no user of single sign-on.")
    return f"http://127.0.0.1:{int(port)}", state, challenge


@routes.get(CONSENT_PATH)
async def ask_for_consent(request: web.Request) -> web.StreamResponse:
    """Show the consent page. It is shown even if the user has consented before, because any program can open it."""
    origin, _, challenge = _asked(request)

    async def make() -> Mapping[str, Any]:
        return {"action": request.raw_path, "check_code": check_code_of(challenge)}

    # Browsers also apply the CSP directive form-action to the redirect that follows the form.
    request[FORM_TARGET] = origin
    return await show(request, "consent.html", make, live=False)


@routes.post(CONSENT_PATH)
async def answer(request: web.Request) -> web.StreamResponse:
    """Redirect the browser to the CLI's local listener, with an authorization code or a denial."""
    origin, state, challenge = _asked(request)
    result = {"error": "access_denied"}
    if await field_of(request, "allow"):
        call = CreateCodeRequest(token=browser_session_of(request).token, code_challenge=challenge)
        result = {"code": (await request.app[CLUSTER].session.sessions.CreateCode(call, timeout=_CALL_SECONDS)).code}
    return web.Response(status=303, headers={"Location": f"{origin}/?{urlencode({**result, 'state': state})}"})


@routes.get(CERTIFICATE_PATH, name="open.certificate")
async def check_offer(request: web.Request) -> web.StreamResponse:
    """Report whether this swarm issues certificates through single sign-on. An error is one line of plain text."""
    sessions_at_route(request)
    cluster = request.app[CLUSTER].cluster
    if not cluster.spec.dashboard.sign_on.issuer:
        return web.Response(status=400, text="this swarm has no single sign-on: ask an admin for an invitation")
    return web.Response(status=204)


@routes.post(CERTIFICATE_PATH, name="open.certificate")
async def issue(request: web.Request) -> web.StreamResponse:
    """Exchange a code for a certificate."""
    address = sessions_at_route(request).address_of(request)
    code, verifier, csr = [(await field_of(request, name))[:_MAX_FIELD] for name in ("code", "code_verifier", "csr")]
    call = RedeemCodeRequest(code=code, code_verifier=verifier, csr=csr.encode(), address=address)
    try:
        made = await request.app[CLUSTER].session.sessions.RedeemCode(call, timeout=_CALL_SECONDS)
    except grpc.aio.AioRpcError as error:
        return web.Response(status=400, text=error.details() or error.code().name)
    return web.json_response(text=json_format.MessageToJson(made))
