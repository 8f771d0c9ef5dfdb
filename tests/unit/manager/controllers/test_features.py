"""The feature level rises only when all managers support the new level."""

import asyncio
from types import SimpleNamespace

import pytest
from structlog.processors import add_log_level
from structlog.testing import capture_logs

from flota.manager.controllers.features import WAY_BACK, Features, common_level
from flota.manager.raft.interface import MemberStatus
from flota.manager.raft.membership_service import MembershipServicer
from flota.manager.store import LocalProposer, Store
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.specs import features
from flota.specs.features import LEVEL
from flota.v1.objects_pb2 import Cluster, Node
from flota.v1.raft_pb2 import RaftJoinRequest
from tests.simulation.virtual_time import run


def member(number: int, reachable: bool = True) -> MemberStatus:
    return MemberStatus(number, f"m{number}", f"10.0.0.{number}:2377", True, number == 1, reachable)


def test_the_common_level_is_the_lowest_of_all_managers() -> None:
    three = [member(1), member(2), member(3)]
    assert common_level(three, {2: LEVEL, 3: LEVEL + 1}.get, "m1") == LEVEL  # type: ignore[arg-type]
    assert common_level(three, {2: LEVEL, 3: 0}.get, "m1") == 0  # type: ignore[arg-type]
    # An unreachable manager may come back with any release.
    assert common_level([member(1), member(2, reachable=False)], lambda _: LEVEL, "m1") == 0


def test_the_leader_raises_the_level_ten_minutes_after_the_last_manager_is_upgraded() -> None:
    async def story() -> None:
        store, levels = Store(), {2: 0}
        LocalProposer(store)
        await store.update(lambda tx: tx.create(Cluster(id="c")))
        running = asyncio.create_task(Features(store, lambda: [member(1), member(2)], levels.__getitem__, "m1").run())

        def level() -> int:
            return store.clusters.get("c").feature_level  # type: ignore[union-attr]

        await asyncio.sleep(2 * WAY_BACK)
        levels[2] = LEVEL
        await asyncio.sleep(WAY_BACK / 2)
        levels[2] = 0
        await asyncio.sleep(2 * WAY_BACK)
        assert level() == 0, "somebody has gone back"
        levels[2] = LEVEL
        await asyncio.sleep(WAY_BACK - 2)
        assert level() == 0
        await asyncio.sleep(4)
        assert level() == LEVEL
        running.cancel()

    with capture_logs(processors=[add_log_level]) as logs:
        run(story())
    raised = [line for line in logs if line["event"] == "all managers have this feature level"]
    assert [(line["level"], line.get("feature_level")) for line in raised] == [("info", LEVEL)]


async def test_a_node_with_a_lower_feature_level_cannot_join_as_a_manager() -> None:
    service, context = MembershipServicer(lambda: 2), SimpleNamespace(peer=lambda: "ipv4:10.0.0.9:1")
    with pytest.raises(FailedPrecondition, match=r"too old to be a manager here: upgrade it to 0.1.0"):
        await service.Join(RaftJoinRequest(address="10.0.0.9:2377", feature_level=1), context)
    # Returning members and nodes at the current level pass this check and reach the Raft group.
    for request in (RaftJoinRequest(address="a:1", raft_id=7), RaftJoinRequest(address="a:1", feature_level=2)):
        with pytest.raises(Unavailable, match="starting"):
            await service.Join(request, context)


@pytest.mark.parametrize(("version", "level"), [("0.1.0", 3), ("0.12.0", 14), ("0.12.0+1", 14), ("0.13.0", LEVEL)])
def test_a_node_supports_the_features_of_its_release(version, level):
    node = Node()
    node.description.engine.version = version
    assert features.supports(node, features.Feature(level, "a motto"))
    assert not features.supports(node, features.Feature(level + 1, "a motto"))
