"""Forwards calls that only the leader answers (rpc.interceptor.Router), and ends them when the leader is lost.

A call forwarded to a leader that lost power would otherwise wait for a TCP timeout. After a leader change, calls to the
old leader may finish as long as it is reachable. Its channel is then closed, and remaining calls fail with "try again".
The channel is closed at once if no answer can come: the old leader was replaced for being unreachable, or this manager
can reach neither its leader nor a quorum.

A connection keeps the certificate that it was opened with. After this node's certificate is replaced, new calls use a
new connection, because a leader refuses the old certificate after a root rotation (ca/rotation.py).
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from weakref import WeakSet

import grpc.aio

from flota.base.background import wait_at_most
from flota.manager.raft.node import RaftNode
from flota.rpc.auth.identity import Identity
from flota.rpc.channels import forwarding_channel
from flota.rpc.errors import FlotaError, TurnedAway, Unavailable

# Calls to a former leader get _GRACE seconds to finish, and up to _MAX_GRACE while that leader is reachable.
_GRACE = 0.5
_MAX_GRACE = 10.0
# A former leader that has sent nothing for this many seconds (a few heartbeats) has failed, rather than transferred
# leadership. Its channel is closed without a grace period.
_IDLE_TIMEOUT = 0.45
# Idle seconds after which a channel disconnects. Garbage collection is not enough: a failed call keeps its channel in a
# reference cycle, and the manager of a large swarm rarely collects old objects.
_UNUSED_TIMEOUT = 60


class LeaderRouter:
    """The router of one manager process. Calls are refused with Unavailable until `use` sets the Raft member."""

    def __init__(self, identity: Identity, until_ready: Callable[[], Awaitable[None]] | None = None) -> None:
        """`identity` must be a dedicated instance, so that the router itself notices a replaced certificate.

        A call that this manager answers as the leader first awaits `until_ready`.
        """
        self._identity, self._until_ready = identity, until_ready
        self._raft: RaftNode | None = None
        self._stopping = False
        self._address = ""
        self._channel: grpc.aio.Channel | None = None
        self._channel_version: tuple[int, ...] = ()
        # Channels to the same leader with older certificates. Their calls continue, and gRPC closes each channel once
        # it is unreferenced.
        self._former: WeakSet[grpc.aio.Channel] = WeakSet()
        self._closing: set[asyncio.Task[None]] = set()
        # Set when forwarded calls will get no answer, or no caller waits for one.
        self._calls_abandoned = asyncio.Event()

    def use(self, raft: RaftNode) -> None:
        """Set the Raft member, once it has started."""
        self._raft = raft

    def stop_forwarding(self) -> None:
        """This manager is about to stop: turn away calls for another leader, so that their callers retry elsewhere.

        A call that is forwarded now would be cut off with this process, and its caller could not know its result.
        """
        self._stopping = True

    def check_ready(self) -> None:
        """Raises TurnedAway while this manager is starting, and Unavailable while it is excluded from the group."""
        self._member()

    def _member(self) -> RaftNode:
        if self._raft is None:
            raise TurnedAway("this manager is starting: try again in a moment")
        if self._raft.exclusion:
            raise Unavailable(self._raft.exclusion)
        return self._raft

    async def leader_channel(self) -> grpc.aio.Channel | None:
        """Return a channel to the leader, or None if this manager leads.

        Raises NoQuorum, or Unavailable while this manager is starting or stopping.
        """
        address = await self._member().wait_for_leader()
        if not address:
            if self._until_ready is not None:
                await self._until_ready()
            return None
        if self._stopping:
            raise TurnedAway("this manager is stopping")
        if address != self._address:
            self._forget()
        self._identity.reload()
        if self._channel is not None and self._channel_version != self._identity.version:
            self._former.add(self._channel)
            self._channel = None
        if self._channel is None:
            self._address, self._channel = address, forwarding_channel(self._identity, address, _UNUSED_TIMEOUT)
            self._channel_version = self._identity.version
        return self._channel

    def commit_error(self) -> FlotaError | None:
        """Return the reason why Raft cannot commit at the moment, or None if none is known."""
        return self._raft.commit_error if self._raft is not None else None

    async def run(self) -> None:
        """Close the channels to former leaders, until cancelled."""
        assert self._raft is not None
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._follow_leader(self._raft))
                group.create_task(self._follow_quorum(self._raft))
        finally:
            self._calls_abandoned.set()
            self._forget()
            if self._closing:
                await asyncio.wait(self._closing)

    async def _follow_leader(self, raft: RaftNode) -> None:
        async for address in raft.leaders():
            if address != self._address:
                # A leader that transferred leadership still answers earlier calls: its channel closes in the
                # background.
                self._forget()

    async def _follow_quorum(self, raft: RaftNode) -> None:
        async for has_quorum in raft.watch_quorum():
            if has_quorum:
                self._calls_abandoned.clear()
            else:
                self._calls_abandoned.set()
                self._forget()

    def _forget(self) -> None:
        channels = [*self._former, *([self._channel] if self._channel is not None else [])]
        address = self._address
        self._former.clear()
        self._channel, self._address = None, ""
        for channel in channels:
            self._closing.add(closing := asyncio.create_task(self._close(channel, address)))
            closing.add_done_callback(self._closing.discard)

    async def _close(self, channel: grpc.aio.Channel, address: str) -> None:
        limit = time.monotonic() + _MAX_GRACE + (self._raft.quorum.allowance if self._raft is not None else 0.0)
        expected = not self._is_unreachable(address, _IDLE_TIMEOUT)
        while expected and not self._calls_abandoned.is_set():
            await wait_at_most(_GRACE, self._calls_abandoned.wait())
            expected = time.monotonic() <= limit and not self._is_unreachable(address)
        await channel.close()

    def _is_unreachable(self, address: str, seconds: float | None = None) -> bool:
        return self._raft is None or not self._raft.quorum.has_contact_with(address, seconds)
