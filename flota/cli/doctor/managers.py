"""Checks that every manager stores what the swarm decides."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

from flota.cli.doctor.finding import Finding, failure

if TYPE_CHECKING:
    from flota.cli.session import Session
    from flota.v1.objects_pb2 import Node

# A manager that is behind is watched for three seconds.
_MAX_POLLS = 10
_PAUSE = 0.3


async def stuck_managers(session: Session, nodes: Sequence[Node]) -> list[Finding]:
    """Managers that answer and do not catch up. Raises gRPC's error."""
    from flota.v1.control_pb2 import ListNodesRequest

    polls = [nodes]
    while len(polls) <= _MAX_POLLS and any(stuck(polls)):
        await asyncio.sleep(_PAUSE)
        polls.append((await session.control.ListNodes(ListNodesRequest())).nodes)
    return list(stuck(polls))


def stuck(polls: Sequence[Sequence[Node]]) -> Iterator[Finding]:
    """Those that were behind in all of these listings, and never less than before."""
    from flota.v1.objects_pb2 import ManagerStatus

    for node in polls[-1]:
        if node.manager_status.reachability != ManagerStatus.REACHABILITY_REACHABLE:
            continue
        behind = [next((one.manager_status.behind for one in poll if one.id == node.id), 0) for poll in polls]
        if behind[0] and all(earlier <= later for earlier, later in pairwise(behind)):
            name = node.description.hostname or node.id
            yield failure(
                "managers",
                f"{name} answers but stores nothing: it stays {behind[-1]} changes behind",
                f"journalctl -u flota there says why; flota node demote {name}, then promote it, gives it a new copy",
            )
