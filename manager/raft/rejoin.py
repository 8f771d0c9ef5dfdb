"""Makes a manager a member again after its group has removed it, or has continued with another history.

The manager joins under a new Raft id before it gives up its log. The join is a committed change, so it proves that the
other side has a quorum and wants this node as a manager. The next start sets the log aside (set_aside.py).
"""

import asyncio
import itertools
from collections.abc import Collection

import structlog

from flota.manager.raft.core import NO_MEMBER
from flota.manager.raft.history import must_rejoin
from flota.manager.raft.node import RaftNode
from flota.rpc.errors import FlotaError, PermissionDenied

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
        await asyncio.sleep(_INTERVAL)
        has_leader = node.raft.leader != NO_MEMBER and not node.exclusion
        is_led, had_leader = has_leader or had_leader, has_leader
        is_asked = named and checks < _NAMED_CHECKS
        if node.disk_problem or (is_led and not is_asked and not node.history.opponents):
            continue
        addresses = sorted(set(node.finder.addresses) - {node.member.address})
        verdicts = await asyncio.gather(*(_should_join(node, address, is_led, named) for address in addresses))
        for address in itertools.compress(addresses, verdicts):
            try:
                answer = await node.transport.join(address, node.member.address)
            except FlotaError as error:
                _log.info("cannot join the managers again yet", manager=address, reason=str(error))
                continue
            await node.retire(successor_id=answer.raft_id)
            return


async def _should_join(node: RaftNode, address: str, has_leader: bool, named: Collection[str]) -> bool:
    try:
        answer = await node.transport.identify(address)
    except PermissionDenied as refusal:
        # Any other address may now belong to a copy of the swarm, such as a recovery drill.
        if address in named or address in node.transport.addresses():
            node.mark_removed(str(refusal))
        return False
    except FlotaError:
        return False
    if answer.node_id == node.member.node_id:
        return False
    if not answer.HasField("history"):
        return node.removed.is_set() and not has_leader
    node.finder.hint(answer.other_addresses)
    return must_rejoin(node.history.current(), answer.history, has_leader)
