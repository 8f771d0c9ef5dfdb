"""Makes a manager a member again after its group has removed it, or has continued with another history.

The manager joins under a new Raft id before it gives up its log. The join is a committed change, so it proves that the
other side has a quorum and wants this node as a manager. The next start sets the log aside (set_aside.py).
"""

import asyncio
import itertools
from collections.abc import Collection
from pathlib import Path

import structlog

from flota.base import conditions
from flota.base.conditions import Code
from flota.base.timer_alignment import aligned
from flota.manager.raft.core import NO_MEMBER
from flota.manager.raft.history import conflict, must_rejoin
from flota.manager.raft.membership import may_vote
from flota.manager.raft.node import RaftNode
from flota.manager.raft.set_aside import conflicting_logs
from flota.rpc.errors import FlotaError, PermissionDenied
from flota.v1.raft_pb2 import MemberHistory

_log = structlog.get_logger("raft")
# Seconds between two checks. An election or a demotion normally ends within one interval.
_INTERVAL = 2.0
# The number of checks in which even a member with a leader asks at the addresses that a user has named.
_NAMED_CHECKS = 3


async def until_rejoined(node: RaftNode, named: Collection[str] = ()) -> None:
    """Return when the node has joined as a new member. The caller must then stop it, and open its directory again.

    `named` are addresses that a user has given as those of the swarm's managers.
    """
    had_leader = True
    for checks in itertools.count():
        await asyncio.sleep(aligned(_INTERVAL))
        has_leader = _has_leader(node)
        is_led, had_leader = has_leader or had_leader, has_leader
        is_asked = named and checks < _NAMED_CHECKS
        if node.awaits_disk or (is_led and not is_asked and not node.history.opponents):
            continue
        addresses = sorted(set(node.finder.addresses) - {node.member.address})
        histories = await asyncio.gather(*(_history_to_join(node, address, is_led, named) for address in addresses))
        for address, history in zip(addresses, histories, strict=True):
            if history is None:
                continue
            try:
                answer = await node.transport.join(address, node.member.address)
            except FlotaError as error:
                _log.info("cannot join the managers again yet", manager=address, reason=str(error))
                continue
            await node.retire(answer.raft_id, has_conflict=conflict(node.history.current(), history))
            return


def _has_leader(node: RaftNode) -> bool:
    # Only an election makes a member forget its leader, and a member without a vote never begins one.
    raft = node.raft
    return raft.leader != NO_MEMBER and may_vote(raft.conf, raft.id) and not node.exclusion


async def report_conflicting_logs(directory: Path) -> None:
    """Report each conflicting log that was set aside, and return once a user has removed them all."""
    while True:
        paths = list(map(str, await asyncio.to_thread(conflicting_logs, directory)))
        conditions.retain(Code.LOG_SET_ASIDE, paths)
        if not paths:
            return
        for path in paths:
            conditions.report(Code.LOG_SET_ASIDE, path, "it conflicted with the other managers' log", after=0)
        await asyncio.sleep(_INTERVAL)


async def _history_to_join(
    node: RaftNode, address: str, has_leader: bool, named: Collection[str]
) -> MemberHistory | None:
    """The history of the manager at `address`, if this member must join its group."""
    try:
        answer = await node.transport.identify(address)
    except PermissionDenied as refusal:
        # Any other address may now belong to a copy of the swarm, such as a recovery drill.
        if address in named or address in node.transport.addresses():
            node.mark_removed(str(refusal))
        return None
    except FlotaError:
        return None
    if answer.node_id == node.member.node_id:
        return None
    if not answer.HasField("history"):
        return answer.history if node.removed.is_set() and not has_leader else None
    node.finder.hint(answer.other_addresses)
    must_join = must_rejoin(node.history.current(), answer.history, has_leader, node.removed.is_set())
    return answer.history if must_join else None
