"""Browser sessions, opened by a link or by single sign-on. The cluster stores only digests of their tokens.

A session only identifies a user. The dashboard makes calls as that user, so rights are checked as usual.
"""

import hashlib
import hmac
import secrets
from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf.timestamp_pb2 import Timestamp

from flota.manager.access import user_certificates
from flota.manager.access.owners import current_rights
from flota.manager.ca.service import roots_of
from flota.manager.clocks.clock import SystemClock, WallClock, seconds, timestamp
from flota.manager.store import Store, Transaction
from flota.rpc.auth.callers import Caller, current_caller
from flota.rpc.contract import methods
from flota.rpc.errors import FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from flota.rpc.handler_runner import Audit
from flota.specs.access.dashboard import CHALLENGE, challenge_of, host_of, invitation_url, name_refusal, rights_of
from flota.v1 import sessions_pb2_grpc
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.objects_pb2 import Cluster
from flota.v1.sessions_pb2 import (
    BrowserSession,
    CloseSessionRequest,
    CloseSessionResponse,
    CreateCodeRequest,
    CreateCodeResponse,
    CreateLinkRequest,
    CreateLinkResponse,
    GetSessionRequest,
    GetSessionResponse,
    GetSignOnRequest,
    GetSignOnResponse,
    OpenSessionRequest,
    OpenSessionResponse,
    RedeemCodeRequest,
)
from flota.v1.users_pb2 import CreateUserResponse, User, UserRole

_HOUR, _DAY = 3600.0, 86400.0
_LINK, _CODE = 600.0, 60.0
# Session lifetimes. Single sign-on sessions are short, because a user's groups are read only at sign-in.
_AFTER_LINK, _AFTER_SIGN_ON = 30 * _DAY, 12 * _HOUR
# The limit on sessions, and on links, per user, since all are stored in the cluster object. The oldest is evicted.
_MAX_OF_USER = 8
_MAX_USERS = 1000
_ENDED = "the link or session has ended"


class Sessions(sessions_pb2_grpc.SessionsServicer):
    """The Sessions service. Runs on the leader."""

    def __init__(
        self,
        store: Store,
        clock: WallClock | None = None,
        note: Audit | None = None,
        managers: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """`note` writes to the audit log. `managers` returns the managers' addresses."""
        self._managers = managers
        self._store, self._clock, self._note = store, clock or SystemClock(), note

    async def CreateLink(self, request: CreateLinkRequest, context: Any) -> CreateLinkResponse:
        """Raises FailedPrecondition, PermissionDenied."""
        caller, token = current_caller(), secrets.token_urlsafe(24)

        def create(tx: Transaction) -> CreateLinkResponse:
            cluster = _with_route(tx)
            if not current_rights(tx, caller).user:
                raise FailedPrecondition("a link is for a user, not for root: flota user invite NAME --role admin")
            if (user := cluster.users[caller.user]).subject:
                # Otherwise the user could alternate links and new certificates forever, without the provider checking
                # the user again.
                raise FailedPrecondition(f"user {user.name} logs in by single sign-on: open https://{host_of(cluster)}")
            link = self._add(cluster, token, user, _LINK, is_link=True)
            tx.update(cluster)
            return CreateLinkResponse(url=invitation_url(cluster, token), expires_at=link.expires_at)

        return await self._store.update(create)

    async def OpenSession(self, request: OpenSessionRequest, context: Any) -> OpenSessionResponse:
        """Raises NotFound (the link), PermissionDenied (the claims), FailedPrecondition."""
        token, claims = secrets.token_urlsafe(32), request.claims

        def open_it(tx: Transaction) -> BrowserSession:
            cluster = _with_route(tx)
            if request.HasField("claims"):
                user, life = self._signed_on(cluster, claims), _AFTER_SIGN_ON
            else:
                link = self._find(cluster, request.link)
                if not link.is_link:
                    raise NotFound(_ENDED)
                user, life = cluster.users[link.user], _AFTER_LINK
                if _digest(request.link) in cluster.sessions:
                    del cluster.sessions[_digest(request.link)]
                else:
                    user.ClearField("invitation")
            session = self._add(cluster, token, user, life)
            tx.update(cluster)
            return session

        try:
            session = await self._store.update(open_it)
        except PermissionDenied as error:
            await self._store.update(lambda tx: _demote_subject(tx, claims))
            caller = Caller(Kind.CALLER_USER, address=request.address, user=claims.name[:63] or "unnamed")
            self._record(caller, "single sign-on", str(error))
            raise
        caller = Caller(Kind.CALLER_USER, address=request.address, user=session.user, user_role=session.role)
        self._record(caller, "link" if request.link else "single sign-on")
        return OpenSessionResponse(token=token, session=session)

    async def GetSession(self, request: GetSessionRequest, context: Any) -> GetSessionResponse:
        """Raises NotFound."""
        return GetSessionResponse(session=self._find(self._store.cluster or Cluster(), request.token))

    async def CloseSession(self, request: CloseSessionRequest, context: Any) -> CloseSessionResponse:
        """Close a session. Does nothing if it has already ended."""

        def close(tx: Transaction) -> None:
            cluster = _copy(tx)
            if _digest(request.token) in cluster.sessions:
                del cluster.sessions[_digest(request.token)]
                tx.update(cluster)

        await self._store.update(close)
        return CloseSessionResponse()

    async def CreateCode(self, request: CreateCodeRequest, context: Any) -> CreateCodeResponse:
        """Raises InvalidArgument, NotFound (the session), FailedPrecondition."""
        if not CHALLENGE.fullmatch(request.code_challenge):
            raise InvalidArgument("invalid code challenge: a SHA-256 digest in base64url is needed")
        code = secrets.token_urlsafe(32)

        def create(tx: Transaction) -> None:
            cluster = _with_route(tx)
            session = self._find(cluster, request.token)
            if session.is_link or not cluster.users[session.user].subject:
                raise FailedPrecondition(f"user {session.user} does not log in by single sign-on")
            self._add(cluster, code, cluster.users[session.user], _CODE, is_link=True)
            stored = cluster.sessions[_digest(code)]
            stored.allowed_by, stored.code_challenge = _digest(request.token), request.code_challenge
            tx.update(cluster)

        await self._store.update(create)
        return CreateCodeResponse(code=code)

    async def RedeemCode(self, request: RedeemCodeRequest, context: Any) -> CreateUserResponse:
        """Raises PermissionDenied; InvalidArgument (the certificate request)."""

        def redeem(tx: Transaction) -> CreateUserResponse:
            cluster = _copy(tx)
            code = cluster.sessions.get(_digest(request.code), BrowserSession())
            session = cluster.sessions.get(code.allowed_by, BrowserSession())
            is_proven = hmac.compare_digest(code.code_challenge, challenge_of(request.code_verifier))
            if not (is_proven and self._holds(cluster, code) and self._holds(cluster, session)):
                raise PermissionDenied("the browser's code is invalid, was used, or has expired: try again")
            user, end = cluster.users[session.user], seconds(session.expires_at)
            del cluster.sessions[_digest(request.code)]
            chain = user_certificates.issue_after_sign_on(cluster, user, request.csr, self._clock.now(), end)
            tx.update(cluster)
            managers = sorted(filter(None, self._managers()))
            return CreateUserResponse(user=user, certificate=chain, root=roots_of(cluster), managers=managers)

        answer = await self._store.update(redeem)
        caller = Caller(Kind.CALLER_USER, address=request.address, user=answer.user.name, user_role=answer.user.role)
        self._record(caller, "single sign-on", call="RedeemCode")
        return answer

    async def GetSignOn(self, request: GetSignOnRequest, context: Any) -> GetSignOnResponse:
        """Return the single sign-on configuration, which is empty if no provider is set."""
        return GetSignOnResponse(config=(self._store.cluster or Cluster()).spec.dashboard.sign_on)

    def _find(self, cluster: Cluster, token: str) -> BrowserSession:
        session = cluster.sessions.get(_digest(token)) or _invitation(cluster, token)
        if session is None or session.allowed_by or not self._holds(cluster, session):
            raise NotFound(_ENDED)
        return session

    def _holds(self, cluster: Cluster, session: BrowserSession) -> bool:
        user = cluster.users.get(session.user)
        return (
            user is not None
            and (user.serial, user.role, user.stacks) == (session.serial, session.role, session.stacks)
            and self._clock.now() < seconds(session.expires_at)
        )

    def _add(self, cluster: Cluster, token: str, user: User, life: float, is_link: bool = False) -> BrowserSession:
        """Add a session or link, and drop expired and invalid ones."""
        ended = [key for key, one in cluster.sessions.items() if not self._holds(cluster, one)]
        for key in ended:
            del cluster.sessions[key]
        own = [key for key, one in cluster.sessions.items() if (one.user, one.is_link) == (user.name, is_link)]
        for key in sorted(own, key=lambda key: -seconds(cluster.sessions[key].expires_at))[_MAX_OF_USER - 1 :]:
            del cluster.sessions[key]
        session = _session_of(user, timestamp(self._clock.now() + life), is_link)
        cluster.sessions[_digest(token)].CopyFrom(session)
        return session

    def _signed_on(self, cluster: Cluster, claims: OpenSessionRequest.Claims) -> User:
        """Create or update the user for these claims, with the rights of the user's groups. Raises PermissionDenied."""
        config = cluster.spec.dashboard.sign_on
        if not config.issuer or claims.issuer != config.issuer or not claims.subject:
            raise PermissionDenied("this provider is not the swarm's")
        if not rights_of(config, claims.groups)[0]:
            raise PermissionDenied(f"no group of {claims.name} has a role in this swarm")
        # Match by subject only: many providers let users choose their own names.
        user = next((one for one in cluster.users.values() if one.subject == _subject(claims)), None)
        if user is None:
            if why := name_refusal(claims.name):
                raise PermissionDenied(f"invalid name {claims.name!r}: {why}")
            if claims.name in cluster.users:
                raise PermissionDenied(f"another user is called {claims.name}: an admin can remove that one")
            if len(cluster.users) >= _MAX_USERS:
                raise PermissionDenied(f"the swarm has {_MAX_USERS} users, which is the limit")
            user = cluster.users[claims.name]
            user.name, user.subject, user.serial = claims.name, _subject(claims), secrets.token_hex(16)
            user.created_at.CopyFrom(timestamp(self._clock.now()))
        user.groups[:] = sorted({group.name for group in config.groups} & set(claims.groups))
        _follow_groups(cluster, user)
        return user

    def _record(self, caller: Caller, subject: str, error: str = "", call: str = "OpenSession") -> None:
        if self._note is not None:
            self._note(methods()[f"/flota.v1.Sessions/{call}"], caller, User(name=subject))(error)


def end_sessions(cluster: Cluster, users: Iterable[str]) -> None:
    """Remove the sessions and links of these users from a cluster that is about to be stored."""
    names = set(users)
    for key in [key for key, session in cluster.sessions.items() if session.user in names]:
        del cluster.sessions[key]


def follow_provider(cluster: Cluster, forget_groups: bool) -> None:
    """Update the rights of single sign-on users from their groups, in a cluster object that is about to be stored."""
    for user in cluster.users.values():
        if user.subject:
            if forget_groups:
                del user.groups[:]
            _follow_groups(cluster, user)


def _follow_groups(cluster: Cluster, user: User) -> None:
    """Set a user's role and stacks from the user's groups.

    A user whose groups grant no role is demoted to viewer. Ending the user's sessions is not enough, because the user's
    webhooks and followed stacks act without a session.
    """
    role, stacks = rights_of(cluster.spec.dashboard.sign_on, user.groups)
    if (role, stacks) != (user.role, list(user.stacks)):
        end_sessions(cluster, [user.name])
    user.role, user.stacks[:] = role or UserRole.USER_ROLE_VIEWER, stacks
    user.locked_out = not role


def _session_of(user: User, end: Timestamp, is_link: bool) -> BrowserSession:
    return BrowserSession(
        user=user.name, serial=user.serial, role=user.role, stacks=user.stacks, expires_at=end, is_link=is_link
    )


def _invitation(cluster: Cluster, secret: str) -> BrowserSession | None:
    """Return a login link for the user whose invitation has this secret, or None."""
    digest = bytes.fromhex(_digest(secret))
    user = next((one for one in cluster.users.values() if one.invitation.secret_hash == digest), None)
    return _session_of(user, user.invitation.expires_at, is_link=True) if user is not None else None


def _demote_subject(tx: Transaction, claims: OpenSessionRequest.Claims) -> None:
    cluster = _copy(tx)
    for user in cluster.users.values():
        if user.subject == _subject(claims) and user.groups:
            del user.groups[:]
            _follow_groups(cluster, user)
            tx.update(cluster)


def _subject(claims: OpenSessionRequest.Claims) -> str:
    return f"{claims.issuer} {claims.subject}"


def _digest(token: str) -> str:
    return hashlib.sha256(token.encode()).hexdigest()


def _with_route(tx: Transaction) -> Cluster:
    cluster = _copy(tx)
    if not host_of(cluster):
        raise FailedPrecondition("the dashboard has no route: an admin gives it one (flota dashboard --route HOST)")
    return cluster


def _copy(tx: Transaction) -> Cluster:
    cluster = Cluster()
    cluster.CopyFrom(next(iter(tx.clusters), cluster))
    return cluster
