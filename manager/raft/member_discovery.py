"""Finds members whose addresses have changed, while there is no leader to commit the new addresses.

When most managers get new addresses at once, they must reach each other before they can elect a leader. A member that
cannot reach others therefore connects to each known address, and reads the node id of the responder. The addresses come
from `swarm join`, from incoming connections, and from the responders. One known address per machine is enough.

Certificates prove that the responder is a manager of this swarm. If a member still answers at its configured address,
that address is kept, so a machine with a copy of the member's disk receives no messages.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

import structlog

from flota.base.timer_alignment import aligned
from flota.manager.raft.core import Raft
from flota.manager.raft.quorum_watch import QuorumWatch
from flota.manager.raft.transport import RaftTransport
from flota.v1.raft_pb2 import Member

_log = structlog.get_logger("raft.finder")
# Seconds between searches. The pause grows from the first value to the second while members are missing.
_FIRST_PAUSE, _MAX_PAUSE = 1.0, 5.0
_MAX_HINTS = 64


class Finder:
    """Searches for moved members. Keep `run` running for the member's whole lifetime."""

    def __init__(self, raft: Raft, transport: RaftTransport, quorum: QuorumWatch) -> None:
        self._raft, self._transport, self._quorum = raft, transport, quorum
        # Candidate addresses, as an ordered set with the newest last.
        self._hints: dict[str, None] = {}
        # By Raft id: the address that a member announced when it last connected, and where a search has found it since.
        self._announced: dict[int, str] = {}
        self._confirmed: dict[int, str] = {}
        self._changed = asyncio.Event()
        self._regrouped = asyncio.Event()

    def group_changed(self) -> None:
        """Call this after each change of the configuration."""
        self._regrouped.set()

    def introduced(self, member: Member) -> None:
        """Handle the address that a member announces when it connects to this one."""
        self._announced[member.raft_id] = member.address
        self._confirmed.pop(member.raft_id, None)
        if self._is_doubted(member.raft_id):
            self.hint([member.address])
            self._changed.set()

    def _is_doubted(self, raft_id: int) -> bool:
        """Whether a member's messages go to an address that it has not announced, and where no search has found it.

        Such a member may wrongly look reachable: its messages arrive, and a different manager accepts the replies. The
        address can also change after the announcement, while this member replays its log.
        """
        if raft_id not in self._announced:
            return False
        return self._transport.address_of(raft_id) not in (self._announced[raft_id], self._confirmed.get(raft_id))

    def hint(self, addresses: Iterable[str]) -> None:
        """Add addresses at which managers may be found."""
        for address in addresses:
            if address and address not in self._hints:
                self._hints[address] = None
                self._changed.set()
        while len(self._hints) > _MAX_HINTS:
            del self._hints[next(iter(self._hints))]

    @property
    def addresses(self) -> list[str]:
        """All addresses at which managers may be found."""
        members = self._raft.conf.members
        return list({*self._hints, *(member.address for member in members), *self._transport.addresses()})

    async def run(self) -> None:
        """Runs until cancelled."""
        pause = _FIRST_PAUSE
        while True:
            while all(member.raft_id == self._raft.id for member in self._raft.conf.members):
                self._regrouped.clear()
                await self._regrouped.wait()
            with suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._changed.wait()
                pause = _FIRST_PAUSE
            self._changed.clear()
            if self._missing():
                await self._search()
                pause = min(max(pause, _FIRST_PAUSE) * 1.5, _MAX_PAUSE)
            else:
                pause = aligned(_FIRST_PAUSE)

    def _missing(self) -> list[Member]:
        others = (member for member in self._raft.conf.members if member.raft_id != self._raft.id)
        return [one for one in others if self._is_doubted(one.raft_id) or not self._quorum.takes_part(one.raft_id)]

    async def _search(self) -> None:
        self.hint(self._announced.get(member.raft_id, "") for member in self._missing())
        addresses = self.addresses
        answers = await asyncio.gather(*map(self._transport.ask, addresses))
        found: dict[str, list[str]] = {}
        for address, answer in zip(addresses, answers, strict=True):
            if answer is not None:
                found.setdefault(answer.node_id, []).append(address)
                self.hint(answer.other_addresses)
        for member in self._missing():
            candidates = sorted(found.get(member.node_id, ()))
            if (address := self._transport.address_of(member.raft_id)) in candidates:
                self._confirmed[member.raft_id] = address
            elif candidates:
                _log.info("a manager answers at another address", node_id=member.node_id, address=candidates[0])
                self._transport.redirect(member.raft_id, candidates[0])
