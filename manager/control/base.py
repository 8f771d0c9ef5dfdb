"""The base class of all parts of the Control service, with helpers to read the store and commit changes.

Nothing in this module depends on a kind of object.
"""

import asyncio
from collections.abc import Awaitable, Callable
from random import Random
from typing import Any, Protocol

from google.protobuf.message import Message

from flota.manager.clocks.clock import Clock
from flota.manager.operations.operation import Operation, Operations, commit
from flota.manager.raft.interface import MemberStatus
from flota.manager.store import Store, Transaction
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FlotaError, InvalidArgument, NoLeader
from flota.rpc.idempotency import id_for
from flota.rpc.staleness import mark_stale, why_stale
from flota.specs.ids import new_id
from flota.v1 import control_pb2_grpc
from flota.v1.objects_pb2 import NodeUsage


class Stream(Protocol):
    """An open streaming response."""

    def cut(self, error: FlotaError) -> None:
        """Close the stream with an error."""
        ...


class ControlBase(control_pb2_grpc.ControlServicer):
    """The base class of the Control mixins. Each mixin handles the RPCs for one kind of object."""

    def __init__(
        self,
        store: Store,
        clock: Clock,
        rng: Random,
        members: Callable[[], list[MemberStatus]],
        own_node_id: str = "",
        *,
        usage: Callable[[str], NodeUsage | None] = lambda _: None,
        operations: Operations | None = None,
        clones: Callable[[str], list[str]] = lambda _: [],
        open_calls: Callable[[str], list[str]] = lambda _: [],
    ) -> None:
        """`members` returns the Raft members, `rng` generates ids, and `usage` returns a node's resource usage."""
        self._operations = operations or Operations(store, clock, rng)
        self._store = store
        self._clock = clock
        self._rng = rng
        self._members = members
        self._own_node_id = own_node_id
        self._usage = usage
        # Brings the figures of `usage` up to date.
        self.refresh_usage: Callable[[], Awaitable[None]] = lambda: asyncio.sleep(0)
        self._clones = clones
        self._open_calls = open_calls
        self._streams: set[Stream] = set()

    async def _fresh(self) -> Store:
        """Return the store once it has applied everything that was committed before this call.

        Without a quorum, return this manager's local state and mark the response as stale.
        """
        if not why_stale():
            try:
                await self._store.catch_up()
            except NoLeader as error:
                if not mark_stale(str(error)):
                    raise
        return self._store

    def _id_for(self, request: Message) -> str:
        """Return the id for the object that `request` creates. A retried request gets the same id."""
        return id_for(request, lambda: new_id(self._rng))

    async def _commit[R](self, change: Callable[[Transaction], R]) -> R:
        """Run `change` in a transaction. Raises AlreadyExists, OutOfSequence, InvalidArgument (far too large)."""
        return await commit(self._store, change)

    async def _operate[R](self, change: Callable[[Transaction, Operation], R]) -> R:
        """Run functions of `operations/` in one transaction, for the caller of this RPC."""
        with self._operations.begin(current_caller()) as op:
            return await op.commit(lambda tx: change(tx, op))


def spec_of(word: str, request: Any) -> Any:
    """Raises InvalidArgument for a request without a spec."""
    if not request.HasField("spec"):
        raise InvalidArgument(f"the request has no {word} spec")
    return request.spec
