"""Users of the cluster, people and programs: they are stored in the cluster, and their certificates name them."""

import asyncio
import datetime
import re
from collections.abc import AsyncIterator, Callable
from typing import Any

from flota.manager.access.webhooks import remove_webhooks
from flota.manager.ca.certificates import Signer
from flota.manager.ca.service import certificate_life, roots_of
from flota.manager.clock import Clock, SystemClock, timestamp
from flota.manager.store import Store, Transaction
from flota.rpc.answering import Audit
from flota.rpc.auth.callers import current_caller
from flota.rpc.auth.rights import RECORDED, check_call_here
from flota.rpc.contract import methods
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, NotFound, PermissionDenied
from flota.specs.ownership import HOOK_USER
from flota.v1 import users_pb2_grpc
from flota.v1.objects_pb2 import Cluster
from flota.v1.users_pb2 import (
    CreateUserRequest,
    CreateUserResponse,
    HoldRightRequest,
    HoldRightResponse,
    ListUsersRequest,
    ListUsersResponse,
    RemoveUserRequest,
    RemoveUserResponse,
    User,
    UserRole,
)

_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.@-]{0,62}")
# Users, at most: they are all stored in the cluster object.
MOST = 1000
# Seconds for which the audit record of a machine's own call waits for its result. A later failure is another record.
_RESULT_WITHIN = 5.0


class Users(users_pb2_grpc.UsersServicer):
    """On the leader."""

    def __init__(self, store: Store, clock: Clock | None = None, note: Audit | None = None) -> None:
        """`note` records what users ask of the managers' machines."""
        self._store = store
        self._note = note
        # By user and id of the request: the function that ends the call's audit record.
        self._unrecorded: dict[tuple[str, str], Callable[[str], None]] = {}
        self._clock = clock or SystemClock()

    async def CreateUser(self, request: CreateUserRequest, context: Any) -> CreateUserResponse:
        """Raises InvalidArgument, AlreadyExists."""
        if not _NAME.fullmatch(request.name):
            raise InvalidArgument.of("name", request.name, "letters, digits, _ . @ and -, up to 63, are allowed")
        if request.role not in UserRole.values() or not request.role:
            raise InvalidArgument.of("role", int(request.role), "viewer, operator or admin is needed")
        if request.stacks and request.role != UserRole.USER_ROLE_OPERATOR:
            raise InvalidArgument("stacks are for operators: a viewer changes nothing, and an admin everything")

        def create(tx: Transaction) -> CreateUserResponse:
            cluster = _copy(tx)
            if request.name in cluster.users:
                raise AlreadyExists(f"user {request.name} exists: remove it first to give it another certificate")
            if len(cluster.users) >= MOST:
                raise FailedPrecondition(f"there are {MOST} users, and no more can be")
            now = datetime.datetime.fromtimestamp(self._clock.now(), datetime.UTC)
            signer = Signer.of(cluster.root_ca)
            chain, serial, end = signer.sign_user(request.csr, request.name, cluster.id, certificate_life(cluster), now)
            user = cluster.users[request.name]
            user.name, user.role, user.serial = request.name, request.role, serial
            user.stacks.extend(sorted(set(request.stacks)))
            user.created_at.CopyFrom(timestamp(self._clock.now()))
            user.expires_at.CopyFrom(timestamp(end.timestamp()))
            tx.update(cluster)
            return CreateUserResponse(user=user, certificate=chain, root=roots_of(cluster))

        return await self._store.update(create)

    async def ListUsers(self, request: ListUsersRequest, context: Any) -> ListUsersResponse:
        """By name."""
        cluster = self._store.cluster
        known: dict[str, User] = dict(cluster.users) if cluster is not None else {}
        return ListUsersResponse(users=[known[name] for name in sorted(known)])

    async def RemoveUser(self, request: RemoveUserRequest, context: Any) -> RemoveUserResponse:
        """Raises NotFound."""

        def remove(tx: Transaction) -> None:
            cluster = _copy(tx)
            if request.name not in cluster.users:
                raise NotFound(f"user {request.name} not found")
            del cluster.users[request.name]
            remove_webhooks(tx, HOOK_USER, request.name)
            tx.update(cluster)

        await self._store.update(remove)
        return RemoveUserResponse()

    async def HoldRight(self, request: HoldRightRequest, context: Any) -> AsyncIterator[HoldRightResponse]:
        """Raises InvalidArgument, PermissionDenied. The gate (rpc/open_streams.py) ends it when the user is removed."""
        method, caller = methods().get(request.method), current_caller()
        if method is None:
            raise InvalidArgument.of("method", request.method, "a method of flota.v1 is needed")
        refusal: PermissionDenied | None = None
        try:
            check_call_here(method.path, caller)
        except PermissionDenied as error:
            refusal = error
        key = caller.user, request.id
        if self._note is not None and method.path in RECORDED:
            end = self._unrecorded.pop(key, None) or self._note(method, caller, request)
            if refusal is not None or request.error or not request.id:
                end(str(refusal or request.error))
            else:
                self._unrecorded[key] = end
        if refusal is not None:
            raise refusal
        try:
            yield HoldRightResponse()
            await asyncio.sleep(_RESULT_WITHIN)
        finally:
            if (waiting := self._unrecorded.pop(key, None)) is not None:
                waiting("")
        await asyncio.Event().wait()


def _copy(tx: Transaction) -> Cluster:
    stored = next(iter(tx.clusters), None)
    if stored is None:
        raise FailedPrecondition("this swarm is not set up yet")
    cluster = Cluster()
    cluster.CopyFrom(stored)
    return cluster
