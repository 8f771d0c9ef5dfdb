"""Authenticates the users of a manager's dashboard, by client certificate or (behind the reverse proxy) session cookie.

This module authorizes nothing. Requests go to the manager on the user's behalf, and the manager applies the user's role
as for any client. This process may make calls on behalf of users because it has its manager's identity.
"""

import asyncio
import functools
import hmac
import ipaddress
import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING

import grpc
from aiohttp import web

from flota.client.session import Session
from flota.dashboard.access.access import BrowserSession
from flota.dashboard.access.rights import Rights
from flota.dashboard.state.cluster import Watched
from flota.rpc.auth.callers import Caller
from flota.rpc.auth.identity import MANAGER_OU, USER_OU, WORKER_OU, Identity, Shown, shown_in
from flota.rpc.channels import own_manager_channel
from flota.rpc.forward import on_behalf_of
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import GetClusterRequest
from flota.v1.sessions_pb2 import BrowserSession as StoredSession
from flota.v1.sessions_pb2 import CloseSessionRequest, GetSessionRequest

if TYPE_CHECKING:
    from flota.v1.local_pb2_grpc import AgentAsyncStub, LocalAsyncStub

# Because of the __Host- prefix, browsers do not accept this cookie from a sibling host under the same domain.
SESSION_COOKIE = "__Host-flota"
_TOKEN = re.compile(r"[\w-]{16,128}", re.ASCII)
_MAX_ENTRIES = 256
# The limit on concurrent token lookups. Anyone can send a token, and each lookup is a call to the leader.
_MAX_LOOKUPS = 8
_CALL_SECONDS = 10.0
_CHECK_SECONDS = 2.0
# The client address of the current HTTP request, for the audit log.
_client_address: ContextVar[str] = ContextVar("client_address", default="")


class PersonSession(Session):
    """The command line's client with the rights of one user."""

    def __init__(self, host: str, identity: Identity, address: str, user: str, serial: str) -> None:
        """`address` is the network address of this machine's manager. An empty `user` means root."""
        super().__init__(host)
        self._own = Session(host)
        connection = own_manager_channel(identity, address)
        kind = Kind.CALLER_USER if user else Kind.CALLER_LOCAL
        self._channel = on_behalf_of(
            lambda: Caller(kind, address=_client_address.get(), user=user, serial=serial), connection
        )

    @functools.cached_property
    def agent(self) -> AgentAsyncStub:
        """The local daemon's agent API, which bypasses the user's rights. Used only to resolve image tags."""
        return self._own.agent

    @functools.cached_property
    def local(self) -> LocalAsyncStub:
        """The local daemon's API, which bypasses the user's rights. Used only to read data about this machine."""
        return self._own.local

    async def close(self) -> None:
        """Close the user's channel and the channel to the local daemon."""
        await super().close()
        await self._own.close()


class UserSessions:
    """The authenticated users' sessions in this process, by certificate or session token."""

    def __init__(self, cluster: Watched, connect: Callable[[str, str], Session]) -> None:
        """`connect` creates a client for a user name and certificate serial number."""
        self._cluster = cluster
        self._connect = connect
        self._known: dict[tuple[str, str], BrowserSession] = {}
        self._lookups = asyncio.Semaphore(_MAX_LOOKUPS)

    def is_relayed(self, request: web.Request) -> bool:
        """Whether the request was relayed by a node's reverse proxy (flota/reverse_proxy/dashboard_relay.py)."""
        shown = _shown(request)
        return shown.unit in (MANAGER_OU, WORKER_OU) and shown.name in self._cluster.tables.nodes

    def address_of(self, request: web.Request) -> str:
        """The browser's address."""
        if self.is_relayed(request):
            with suppress(ValueError):
                return str(ipaddress.ip_address(request.headers.get("X-Real-IP", "").partition("%")[0]))
        return request.remote or ""

    async def of(self, request: web.Request) -> BrowserSession | None:
        """Return the request's session, or None if it has neither a user certificate nor a valid cookie.

        Raises AioRpcError, for example for the certificate of a removed user.
        """
        _client_address.set(self.address_of(request))
        shown = _shown(request)
        if shown.unit == USER_OU:
            visitor = await self._visitor(shown.name, shown.serial)
            assert visitor.session is not None
            user = (await visitor.session.control.GetCluster(GetClusterRequest())).cluster.users[shown.name]
            visitor.rights = Rights(user.role, tuple(user.stacks))
            return visitor
        token = request.cookies.get(SESSION_COOKIE, "")
        stored = await self.look_up(token) if self.is_relayed(request) else None
        if stored is None or stored.is_link:
            return None
        visitor = await self._visitor(stored.user, stored.serial, token)
        visitor.rights = Rights(stored.role, tuple(stored.stacks))
        return visitor

    async def look_up(self, token: str) -> StoredSession | None:
        """Return the session or login link of a token, or None if it is no longer valid. Raises AioRpcError."""
        if not _TOKEN.fullmatch(token):
            return None
        try:
            async with self._lookups:
                stub = self._cluster.session.sessions
                return (await stub.GetSession(GetSessionRequest(token=token), timeout=_CALL_SECONDS)).session
        except grpc.aio.AioRpcError as error:
            if error.code() != grpc.StatusCode.NOT_FOUND:
                raise
            return None

    async def leave(self, visitor: BrowserSession) -> None:
        """End the session on all managers. Raises AioRpcError."""
        await self._cluster.session.sessions.CloseSession(
            CloseSessionRequest(token=visitor.token), timeout=_CALL_SECONDS
        )

    async def end_streams(self) -> None:
        """Periodically close the pages, logs and shells of sessions that have ended. Runs until cancelled."""
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            for visitor in [one for one in self._known.values() if one.token and one.requests]:
                with suppress(grpc.aio.AioRpcError):
                    if await self.look_up(visitor.token) is None:
                        visitor.end_requests()

    async def _visitor(self, name: str, serial: str, token: str = "") -> BrowserSession:
        key = name, token or serial
        visitor = self._known.pop(key, None)
        if visitor is None:
            visitor = BrowserSession(name=name, token=token, session=self._connect(name, serial))
            if token:
                # Derive the CSRF token from the session token, so that a form is valid on every manager's dashboard.
                visitor.csrf = hmac.new(token.encode(), b"csrf", "sha256").hexdigest()
        self._known[key] = visitor
        if len(self._known) > _MAX_ENTRIES:
            # Evict the least recently seen session, preferring one without open streams. The limit is needed because a
            # user can log in any number of times.
            await self._forget(min(list(self._known)[:-1], key=lambda one: bool(self._known[one].requests)))
        return visitor

    @asynccontextmanager
    async def acting_for(self, request: web.Request, user: str, serial: str) -> AsyncIterator[Session]:
        """A session with the rights of a stored user, such as the owner of a webhook."""
        _client_address.set(self.address_of(request))
        session = self._connect(user, serial)
        try:
            yield session
        finally:
            await session.close()

    async def _forget(self, shown: tuple[str, str]) -> None:
        visitor = self._known.pop(shown)
        visitor.end_requests()
        if visitor.session is not None:
            await visitor.session.close()

    async def close(self) -> None:
        for shown in [*self._known]:
            await self._forget(shown)


PEOPLE: web.AppKey[UserSessions | None] = web.AppKey("people")


def _shown(request: web.Request) -> Shown:
    tls = request.transport.get_extra_info("ssl_object") if request.transport is not None else None
    return shown_in(tls) if tls is not None else Shown()
