"""Warns of the failovers that a leader of 0.6.0 begins while an upgraded manager waits for its unlock key."""

from collections.abc import Sequence

from flota.cli.output.screen import echo
from flota.cli.session import Session
from flota.cli.upgrade.plan import Snapshot, is_manager, name_of
from flota.v1 import features
from flota.v1.objects_pb2 import Node
from flota.v1.volume_copies_pb2 import ListHomesRequest


def managers_at_risk(snapshot: Snapshot, due: Sequence[Node]) -> set[str]:
    """Return the ids of the managers that will be locked under such a leader. Pure."""
    managers = [node for node in snapshot.nodes if is_manager(node)]
    leader = next((node for node in managers if node.manager_status.leader), None)
    is_since_0_6 = features.supports(leader, features.VOLUME_HISTORIES)
    fails_over = is_since_0_6 and not features.supports(leader, features.AWAITED_RESTARTS)
    # With one of two managers locked, there is no leader.
    if not (snapshot.autolock and fails_over and len(managers) > 2):
        return set()
    return {node.id for node in due if is_manager(node) and not node.manager_status.leader}


async def warn_of_failovers(session: Session, snapshot: Snapshot, due: Sequence[Node]) -> None:
    """Name each copied volume on those managers. Raises AioRpcError."""
    if not (at_risk := managers_at_risk(snapshot, due)):
        return
    leader = next(name_of(node) for node in snapshot.nodes if node.manager_status.leader)
    for home in (await session.volume_copies.ListHomes(ListHomesRequest())).homes:
        if home.node_id in at_risk and home.copies:
            echo(
                f"flota: warning: with on-loss=copy, volume {home.name} fails over without its last writes if "
                f"{home.hostname} stays locked for longer than its lease; unlock it at once, or first move the volume "
                f"to a worker or the leader: flota volume move {home.name} {leader}",
                err=True,
            )
