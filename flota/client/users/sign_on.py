"""Gets a certificate for a single sign-on user through the browser (RFC 8252, with PKCE from RFC 7636).

The browser delivers a one-time code to a loopback port. The code, its verifier and a certificate request then go
directly to the dashboard over HTTPS. The private key is generated locally and never sent.
"""

import asyncio
import hmac
import re
import secrets
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple
from urllib.parse import urlencode

import aiohttp
from aiohttp import web
from google.protobuf import json_format

from flota.base import tls
from flota.client.connection.credentials import Credentials
from flota.client.errors import Forbidden, InvalidInput, Refused, Unavailable
from flota.rpc.auth.key_requests import create_request
from flota.specs.access.dashboard import CERTIFICATE_PATH, CONSENT_PATH, challenge_of, check_code_of
from flota.v1.users_pb2 import CreateUserResponse, User

_BROWSER_SECONDS = 600
_CALL_SECONDS = 30.0
_MAX_ANSWER = 1 << 20
_ORIGIN = re.compile(r"(https://[a-z0-9.-]+(?::[0-9]{1,5})?)/?")
_PAGE_HEADERS = {"Cache-Control": "no-store", "Referrer-Policy": "no-referrer"}


class SignedOn(NamedTuple):
    """The result of a single sign-on. `managers` are HOST:PORT."""

    user: User
    credentials: Credentials
    managers: tuple[str, ...]


def origin_of(url: str) -> str:
    """The dashboard's URL without a final slash. Raises InvalidInput."""
    if (found := _ORIGIN.fullmatch(url.lower())) is None:
        raise InvalidInput(f"invalid --sso {url!r}: the dashboard's URL is needed, such as https://admin.example.com")
    return found[1]


async def sign_on(origin: str, show: Callable[[str, str], None]) -> SignedOn:
    """Log in through the browser. `show` receives the URL and the page's check code. Raises ClientError."""
    verifier, state = secrets.token_urlsafe(32), secrets.token_urlsafe(32)
    challenge = challenge_of(verifier)
    connector = aiohttp.TCPConnector(ssl=tls.client_context(), force_close=True)
    timeout = aiohttp.ClientTimeout(_CALL_SECONDS)
    async with aiohttp.ClientSession(connector=connector, timeout=timeout, trust_env=True) as client:
        # Detect a wrong URL or an untrusted certificate before the user logs in.
        await _ask(client, origin, None)
        async with _listening(state) as (port, answer):
            query = urlencode({"port": port, "state": state, "code_challenge": challenge})
            show(f"{origin}{CONSENT_PATH}?{query}", check_code_of(challenge))
            try:
                code = await asyncio.wait_for(answer, _BROWSER_SECONDS)
            except TimeoutError:
                raise Unavailable(f"the browser did not answer within {_BROWSER_SECONDS // 60} minutes") from None
        if not code:
            raise Forbidden("the request was denied in the browser")
        csr, key = create_request()
        text = await _ask(client, origin, {"code": code, "code_verifier": verifier, "csr": csr.decode()})
    try:
        made = json_format.Parse(text, CreateUserResponse(), ignore_unknown_fields=True)
    except json_format.ParseError:
        raise Refused(f"the answer of {origin} is not a certificate") from None
    return SignedOn(made.user, Credentials(made.root, made.certificate, key), tuple(made.managers))


async def _ask(client: aiohttp.ClientSession, origin: str, form: dict[str, str] | None) -> str:
    """Post the form; without one, only check that the dashboard issues certificates. Raises ClientError."""
    try:
        method = "GET" if form is None else "POST"
        async with client.request(method, origin + CERTIFICATE_PATH, data=form, allow_redirects=False) as answer:
            body = b""
            while len(body) < _MAX_ANSWER and (part := await answer.content.read(_MAX_ANSWER)):
                body += part
    except aiohttp.ClientConnectorCertificateError as error:
        why = getattr(error.certificate_error, "verify_message", error.certificate_error)
        raise Refused(f"the certificate of {origin} is not trusted: {why} (SSL_CERT_FILE names another root)") from None
    except (aiohttp.ClientError, OSError) as error:
        raise Unavailable(f"Cannot connect to {origin}: {str(error) or 'no answer'}") from None
    text = body.decode(errors="replace")
    if answer.status == 400 and answer.content_type == "text/plain":
        raise Refused("".join(filter(str.isprintable, text[:500])))
    if answer.status != (204 if form is None else 200):
        raise Refused(f"{origin} answers with status {answer.status}: is it flota's dashboard?")
    return text


@asynccontextmanager
async def _listening(state: str) -> AsyncIterator[tuple[int, asyncio.Future[str]]]:
    """Yield a port for the browser's redirect, and a future for the code, which is empty if the user denied access."""
    answer: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def receive(request: web.Request) -> web.Response:
        # Any program on this machine, and any page in the browser, can call this port.
        if answer.done() or not hmac.compare_digest(request.query.get("state", "").encode(), state.encode()):
            return web.Response(status=400, text="flota did not ask for this.", headers=_PAGE_HEADERS)
        answer.set_result(request.query.get("code", ""))
        return web.Response(text="You can close this tab. The terminal shows the result.", headers=_PAGE_HEADERS)

    app = web.Application()
    app.router.add_get("/", receive)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=1)
    await runner.setup()
    with socket.socket() as listener:
        try:
            listener.bind(("127.0.0.1", 0))
            await web.SockSite(runner, listener).start()
            yield listener.getsockname()[1], answer
        finally:
            await runner.cleanup()
