"""Finds members that have other addresses than the configuration says, while no leader can commit that.

When most managers get new addresses at once, they have to reach each other before they can elect a leader. So a member
that misses others asks every address that it has heard of who answers there: those given to `swarm join`, those that
members introduce themselves with, and those that the answering ones know. One known address on each machine is enough.

Certificates prove that a manager of this swarm answers. A member that answers at its address is not redirected, so a
clone of it gets no messages.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

import structlog

from flota.manager.raft.core import Raft
from flota.manager.raft.quorum_watch import QuorumWatch
from flota.manager.raft.transport import RaftTransport
from flota.v1.raft_pb2 import Member

_log = structlog.get_logger("raft.finder")
# Seconds between two searches: grows from the first to the second while they find nothing.
_FIRST_PAUSE, _MAX_PAUSE = 1.0, 5.0
_MAX_HINTS = 64


class Finder:
    """`run` it as long as the member does."""

    def __init__(self, raft: Raft, transport: RaftTransport, quorum: QuorumWatch) -> None:
        self._raft, self._transport, self._quorum = raft, transport, quorum
        # The newest last.
        self._hints: dict[str, None] = {}
        # Members that have introduced themselves with another address. They may seem to take part: they are heard, and
        # another manager that has their old address takes what is sent to them.
        self._doubted: set[int] = set()
        self._news = asyncio.Event()

    def introduced(self, member: Member) -> None:
        """A member has connected to this one, and says where it is."""
        if member.address != self._transport.address_of(member.raft_id):
            self._doubted.add(member.raft_id)
            self.hint([member.address])
            self._news.set()

    def hint(self, addresses: Iterable[str]) -> None:
        """Managers may be at these addresses."""
        for address in addresses:
            if address and address not in self._hints:
                self._hints[address] = None
                self._news.set()
        while len(self._hints) > _MAX_HINTS:
            del self._hints[next(iter(self._hints))]

    async def run(self) -> None:
        """Runs until cancelled."""
        pause = _FIRST_PAUSE
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._news.wait()
                pause = _FIRST_PAUSE
            self._news.clear()
            if self._missing():
                await self._search()
                pause = min(pause * 1.5, _MAX_PAUSE)
            else:
                pause = _FIRST_PAUSE

    def _missing(self) -> list[Member]:
        others = (member for member in self._raft.conf.members if member.raft_id != self._raft.id)
        return [one for one in others if one.raft_id in self._doubted or not self._quorum.takes_part(one.raft_id)]

    async def _search(self) -> None:
        members = self._raft.conf.members
        addresses = list({*self._hints, *(member.address for member in members), *self._transport.addresses()})
        answers = await asyncio.gather(*map(self._transport.ask, addresses))
        found: dict[str, list[str]] = {}
        for address, answer in zip(addresses, answers, strict=True):
            if answer is not None:
                found.setdefault(answer.node_id, []).append(address)
                self.hint(answer.other_addresses)
        for member in self._missing():
            there = sorted(found.get(member.node_id, ()))
            if self._transport.address_of(member.raft_id) in there:
                self._doubted.discard(member.raft_id)
            elif there:
                _log.info("a manager answers at another address", node_id=member.node_id, address=there[0])
                self._transport.redirect(member.raft_id, there[0])
