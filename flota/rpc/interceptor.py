"""The interceptor for every RPC, on every server.

It looks up the method in the contract, authenticates and authorizes the caller, and forwards the call to the leader
where the contract says so, even if the leader changes meanwhile. handler_runner.py runs the handlers of this process.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any, Protocol

import grpc
import grpc.aio

from flota.base.deadlines import COMMAND_TIMEOUT
from flota.rpc.auth.callers import LOCAL, Authenticator, Caller, UserRemoved, host_of_peer
from flota.rpc.auth.rights import RECORDED, check_call
from flota.rpc.contract import Method, methods
from flota.rpc.errors import FlotaError, NoLeader, PermissionDenied, TurnedAway, Unauthenticated, Undecided
from flota.rpc.forward import (
    CALLER_KEY,
    WEBHOOK_KEY,
    WORKLOAD_KEY,
    ForwardedCall,
    Handler,
    LeaderLost,
    failing_handler,
    forward_unary,
    rpc_handler,
)
from flota.rpc.handler_runner import Audit, Check, GuardedCall, Redact, encode
from flota.rpc.idempotency import IDEMPOTENCY_KEY
from flota.rpc.open_streams import Calling, OpenStreams, Subscribe
from flota.rpc.rate_limits import Rates
from flota.rpc.staleness import AS_ASKED, CONSISTENCY_KEY, NEVER_STALE, STALE
from flota.rpc.trailers import ANSWERED, PERHAPS, UNDECIDED_KEY, Trailers, forwarded_trailers, has_trailer, trailers_of
from flota.specs.networks.node_ports import is_loopback
from flota.v1.auth_pb2 import Caller as Kind

_LEADER_PAUSE = 0.05
# A call that has outlived this many leaders may be what stops them, and is not sent to another one.
_MAX_LOST = 2
_NOT_REPEATED = f"two leaders stopped answering while they had this request. {Undecided.perhaps}"
_UNAVAILABLE = grpc.StatusCode.UNAVAILABLE


class Router(Protocol):
    """Finds the leader, for calls that only the leader answers."""

    def check_ready(self) -> None:
        """Raises TurnedAway or Unavailable when this process can answer nothing, not even stale reads."""

    async def leader_channel(self) -> grpc.aio.Channel | None:
        """Return a channel to the leader, or None if this process leads. Raises Unavailable without a leader."""

    def commit_error(self) -> FlotaError | None:
        """Return the error that currently prevents changes, or None if none is known."""


class Interceptor(grpc.aio.ServerInterceptor):
    """Authenticates, authorizes and routes every RPC of a server."""

    def __init__(
        self,
        authenticate: Authenticator | None,
        router: Router | None,
        watch: Callable[[str, str], None] | None = None,
        audit: Audit | None = None,
        own_node: tuple[str, str] | None = None,
        redact: Redact | None = None,
        subscribe: Subscribe | None = None,
    ) -> None:
        """`own_node` is this node's id and advertised IP address, which stands for loopback in the node's own calls."""
        self._own_node = own_node
        self._audit = audit
        self._redact = redact
        self._authenticate = authenticate
        self._router = router
        self._streams = OpenStreams(self._now, watch=watch, subscribe=subscribe)
        self._rates = Rates()

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Handler | None]],
        details: grpc.HandlerCallDetails,
    ) -> Handler | None:
        """Called by gRPC for each call before its handler."""
        method = methods().get(details.method)
        handler = await continuation(details)
        if method is None or handler is None:
            # Never serve a flota method that has no authorization rule.
            return None if details.method.startswith("/flota.v1.") else handler
        metadata = dict(details.invocation_metadata or ())
        if method.to_leader and self._router is not None:
            if not method.client_streams and not method.server_streams:
                return self._leader_handler(method, handler, metadata, self._router)
            try:
                channel = await self._router.leader_channel()
            except FlotaError as error:
                return failing_handler(method, error)
            if channel is not None:

                def check(context: Any) -> Caller:
                    return self._admit(method, context, metadata)

                passing = ForwardedCall(method, channel, check, reconnect=self._router.leader_channel).handler()
                return self._revocable(method, passing, metadata)
        return self._revocable(method, self._answered(method, handler, self._admit, metadata), metadata)

    def _answered(
        self,
        method: Method,
        handler: Any,
        check: Check,
        metadata: dict[str, Any],
        stale: str = "",
        retried: bool = False,
    ) -> Handler:
        call = GuardedCall(method, handler, check, metadata, self._audit, self._redact, stale=stale, retried=retried)
        return call.handler()

    def _revocable(self, method: Method, handler: Handler, metadata: dict[str, Any]) -> Handler:
        """Wrap a remote stream's handler so that the stream ends when its caller loses the permission."""
        if self._authenticate is None or not (method.client_streams or method.server_streams):
            return handler
        return self._streams.keep(method, handler, lambda context: self._calling(context, metadata))

    def _leader_handler(self, method: Method, handler: Any, metadata: dict[str, Any], router: Router) -> Handler:
        """Return a handler that routes a unary call to the leader, and retries it if the leader changes."""

        # The leaders that were lost while they had this call.
        lost: set[grpc.aio.Channel] = set()

        async def attempt(request: bytes, context: Any) -> bytes:
            stale = ""
            try:
                if method.only_reads and metadata.get(CONSISTENCY_KEY) == STALE:
                    router.check_ready()
                    channel, stale = None, AS_ASKED
                else:
                    channel = await router.leader_channel()
            except NoLeader as error:
                if not method.only_reads or metadata.get(CONSISTENCY_KEY) == NEVER_STALE:
                    raise
                channel, stale = None, str(error)
            if channel is not None:
                caller = self._check(method, context, metadata)
                try:
                    return await forward_unary(method, channel, request, context, caller)
                except LeaderLost as error:
                    if not error.never_sent:
                        lost.add(channel)
                    raise
            here: Any = self._answered(method, handler, self._check, metadata, stale=stale, retried=True)
            answer = await here.unary_unary(request, context)
            return encode(handler, answer)

        # These calls are safe to retry even if the first attempt took effect.
        repeatable = method.only_reads or IDEMPOTENCY_KEY in metadata

        async def one(request: bytes, context: Any) -> Any:
            limit = time.monotonic() + COMMAND_TIMEOUT
            undecided = counted = False

            async def refuse(code: grpc.StatusCode, words: str, trailers: Trailers) -> Any:
                if undecided and code == grpc.StatusCode.UNAVAILABLE:
                    # An earlier attempt may have been carried out, whatever the result of the last one.
                    words = words if Undecided.perhaps in words else f"{words}. {Undecided.perhaps}"
                    trailers = PERHAPS
                return await context.abort(code, words, trailers)

            while True:
                try:
                    if not counted:
                        counted = True
                        self._admit(method, context, metadata)
                    return await attempt(request, context)
                except LeaderLost as error:
                    if len(lost) >= _MAX_LOST:
                        # Clients repeat a create that fails with UNAVAILABLE.
                        return await refuse(grpc.StatusCode.DEADLINE_EXCEEDED, _NOT_REPEATED, PERHAPS)
                    undecided = undecided or not (error.never_sent or method.only_reads)
                    if time.monotonic() > limit or not (error.never_sent or repeatable):
                        return await refuse(grpc.StatusCode.UNAVAILABLE, str(router.commit_error() or error), ANSWERED)
                except TurnedAway as error:
                    # Retry during a leadership transfer. A stopping manager fails at once, so that the caller tries
                    # another one.
                    if time.monotonic() > limit or not error.moves:
                        return await refuse(error.code, str(error), trailers_of(error))
                except Undecided as error:
                    undecided = True
                    if time.monotonic() > limit or not repeatable:
                        return await refuse(error.code, str(error), trailers_of(error))
                except NoLeader as error:
                    # A command waits out a pause of the other managers. A node tries another manager instead.
                    if time.monotonic() > limit or not (error.may_be_pause and method.service == "Control"):
                        return await refuse(error.code, str(error), trailers_of(error))
                except FlotaError as error:
                    return await refuse(error.code, str(error), trailers_of(error))
                except grpc.aio.AioRpcError as error:
                    undecided = undecided or has_trailer(error.trailing_metadata(), UNDECIDED_KEY)
                    if time.monotonic() > limit or not (undecided and repeatable) or error.code() != _UNAVAILABLE:
                        return await refuse(error.code(), error.details() or "", forwarded_trailers(error) or ANSWERED)
                await asyncio.sleep(_LEADER_PAUSE)

        return rpc_handler(method, one, None, None, None)

    def _admit(self, method: Method, context: Any, metadata: dict[str, Any]) -> Caller:
        """Like `_check`, but also apply the rate limit to a new call. Raises ResourceExhausted."""
        caller = self._check(method, context, metadata)
        if self._authenticate is not None:
            self._rates.check(method.path, caller)
        return caller

    def _check(self, method: Method, context: Any, metadata: dict[str, Any]) -> Caller:
        """Authenticate the call, and return its caller. Raises Unauthenticated, PermissionDenied, TurnedAway.

        A user's role is checked later, by the manager that answers the call (handler_runner.py). The leader can thus
        write a denial to the audit log together with the requested object. A removed user has no role, and is denied
        there too.
        """
        if self._authenticate is None:
            caller = LOCAL
        else:
            forwarded = CALLER_KEY in metadata
            try:
                caller = self._now(self._calling(context, metadata))
            except UserRemoved as error:
                if not method.to_leader:
                    raise
                caller = error.caller
            if forwarded and not method.to_leader:
                # Machine-local calls must not be forwarded. A backup, for example, is only for root on this machine.
                raise PermissionDenied(f"{method.path} cannot be forwarded for another caller")
            if not forwarded or (caller.kind == Kind.CALLER_LOCAL and not caller.address):
                # For a call by root on another manager, use that manager's address.
                caller = replace(caller, address=self._address_of(caller, context))
        if caller.kind == Kind.CALLER_LOCAL and WORKLOAD_KEY in metadata:
            caller = replace(caller, workload=metadata[WORKLOAD_KEY])
        if WEBHOOK_KEY in metadata:
            caller = replace(caller, by_webhook=True)
        if caller.kind != Kind.CALLER_USER:
            try:
                check_call(method, caller)
            except PermissionDenied as error:
                if self._audit is not None and method.path in RECORDED:
                    self._audit(method, caller, None)(str(error))
                raise
        return caller

    def _address_of(self, caller: Caller, context: Any) -> str:
        """Return the caller's address. The leader recognizes machines by it, so loopback would tell it nothing."""
        # A unix socket counts as loopback.
        address = host_of_peer(context.peer()) or "127.0.0.1"
        if self._own_node is None or not is_loopback(address):
            return address
        node_id, advertised = self._own_node
        return advertised if caller.node_id == node_id else address

    def _calling(self, context: Any, metadata: dict[str, Any]) -> Calling:
        assert self._authenticate is not None
        transport = context.auth_context()
        if not (shown := transport.get("x509_pem_cert")):
            raise Unauthenticated("a client certificate is needed")
        # Only the client's intermediate certificates: on the server side, gRPC omits the leaf from this chain.
        chain = transport.get("x509_pem_cert_chain", [b""])
        text = metadata.get(CALLER_KEY)
        named = None if text is None else Caller.from_metadata(text)
        try:
            return Calling(self._authenticate(shown[0] + chain[0]), named)
        except PermissionDenied as error:
            raise _for(named, error) from None

    def _now(self, calling: Calling) -> Caller:
        assert self._authenticate is not None
        try:
            peer = self._authenticate.now(calling.peer)
        except PermissionDenied as error:
            raise _for(calling.named, error) from None
        if calling.named is None:
            return peer
        if peer.was_manager:
            raise _for(calling.named, PermissionDenied(f"node {peer.node_id} is no longer a manager"))
        if peer.kind != Kind.CALLER_MANAGER:
            raise PermissionDenied("only managers may pass calls on for others")
        return self._authenticate.now(calling.named)


def _for(named: Caller | None, refusal: PermissionDenied) -> FlotaError:
    """Return the error for a peer that was denied access.

    If the peer only forwarded the call for `named`, return TurnedAway, so that the original caller retries through a
    different manager.
    """
    return refusal if named is None else TurnedAway(f"{refusal}: ask another one")
