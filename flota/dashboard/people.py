"""Users of a manager's dashboard, authenticated by their certificate from `flota user create`.

Their requests go to the manager in their name, which applies their roles as for other clients: this module authorizes
nothing. The process may make calls for users because it has its manager's identity, as managers do among themselves.
"""

from __future__ import annotations

import functools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING

from aiohttp import web

from flota.client.session import Session
from flota.dashboard.access import Visitor
from flota.rpc.auth.callers import Caller
from flota.rpc.auth.identity import USER_OU, Identity, Shown, shown_in
from flota.rpc.channels import node_channel
from flota.rpc.forward import on_behalf_of
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.control_pb2 import GetClusterRequest

if TYPE_CHECKING:
    from flota.v1.local_pb2_grpc import AgentAsyncStub, LocalAsyncStub

_MOST = 64
# Where the HTTP request that is being answered comes from, for the audit log.
_client_address: ContextVar[str] = ContextVar("client_address", default="")


class PersonSession(Session):
    """The command line's client with the rights of one user."""

    def __init__(self, host: str, identity: Identity, address: str, user: str, serial: str) -> None:
        """`address` is the network address of this machine's manager. An empty `user` is root."""
        super().__init__(host)
        self._own = Session(host)
        connection = node_channel(identity, address)
        kind = Kind.CALLER_USER if user else Kind.CALLER_LOCAL
        self._channel = on_behalf_of(
            lambda: Caller(kind, address=_client_address.get(), user=user, serial=serial), connection
        )

    @functools.cached_property
    def agent(self) -> AgentAsyncStub:
        """Used only to resolve an image's tag."""
        return self._own.agent

    @functools.cached_property
    def local(self) -> LocalAsyncStub:
        """Used only for data about this machine."""
        return self._own.local

    async def close(self) -> None:
        """Close both."""
        await super().close()
        await self._own.close()


class People:
    """The users' sessions, by certificate."""

    def __init__(self, host: str, identity: Identity, address: str) -> None:
        self._host = host
        self._identity = identity
        self._address = address
        self._known: dict[tuple[str, str], Visitor] = {}

    async def of(self, request: web.Request) -> Visitor | None:
        """The session of the request's user; None without a user's certificate.

        Raises AioRpcError for a user unknown to the cluster.
        """
        shown = shown_by(request)
        if shown is None:
            return None
        _client_address.set(request.remote or "")
        visitor = self._known.pop(shown, None)
        if visitor is None:
            visitor = Visitor(name=shown[0])
            visitor.session = PersonSession(self._host, self._identity, self._address, *shown)
        self._known[shown] = visitor
        if len(self._known) > _MOST:
            await self._forget(next(iter(self._known)))
        assert visitor.session is not None
        await visitor.session.control.GetCluster(GetClusterRequest())
        return visitor

    @asynccontextmanager
    async def acting_for(self, request: web.Request, user: str, serial: str) -> AsyncIterator[Session]:
        """A session with the rights of a stored user, such as the owner of a webhook."""
        _client_address.set(request.remote or "")
        session = PersonSession(self._host, self._identity, self._address, user, serial)
        try:
            yield session
        finally:
            await session.close()

    async def _forget(self, shown: tuple[str, str]) -> None:
        session = self._known.pop(shown).session
        if session is not None:
            await session.close()

    async def close(self) -> None:
        """Close all sessions."""
        for shown in [*self._known]:
            await self._forget(shown)


PEOPLE: web.AppKey[People | None] = web.AppKey("people")


def shown_by(request: web.Request) -> tuple[str, str] | None:
    """Name and serial number of the browser's certificate, if it is a user's."""
    tls = request.transport.get_extra_info("ssl_object") if request.transport is not None else None
    shown = shown_in(tls) if tls is not None else Shown()
    return (shown.name, shown.serial) if shown.unit == USER_OU else None
