"""A leader migrates old data before it starts a loop or answers a request."""

import asyncio
from functools import partial
from types import SimpleNamespace

import pytest

from flota.base.background import cancel
from flota.manager.cluster.routing import LeaderRouter
from flota.manager.leader.leader_loops import LoopGroup
from flota.manager.leader.leadership import LeaderSupervisor
from flota.manager.loops.loop_health import LoopHealth
from flota.manager.migrations import migrate, until_migrated
from flota.manager.store import LocalProposer, Store
from flota.rpc.errors import TurnedAway, Unavailable
from flota.specs.features import LEVEL, OLDEST_LEVEL
from flota.v1.objects_pb2 import Cluster, Service
from tests.simulation.scenes import on_virtual_time


class Leader:
    """A Raft member that leads."""

    exclusion = ""
    raft = SimpleNamespace(term=1)

    async def leadership(self):
        yield True
        await asyncio.Future()

    async def wait_for_leader(self):
        return ""


async def store_at(level):
    store = Store()
    LocalProposer(store)
    await store.update(lambda tx: tx.create(Cluster(id="c1", feature_level=level)))
    return store


@pytest.mark.parametrize("level", [0, OLDEST_LEVEL - 1, OLDEST_LEVEL, LEVEL])
async def test_the_level_rises_only_as_far_as_the_previous_release_can_follow(level):
    store = await store_at(level)
    await migrate(store)
    assert store.cluster.feature_level == max(level, OLDEST_LEVEL)
    await store.update(lambda tx: tx.create(Service(id="s1")))
    assert store.services.get("s1").meta.created_index


@on_virtual_time
async def test_no_loop_starts_before_the_migrations_have_succeeded():
    store, failures = await store_at(3), [Unavailable("no quorum")]
    level_at_start = asyncio.get_running_loop().create_future()

    async def migrate_at_second_attempt():
        if failures:
            raise failures.pop()
        await migrate(store)

    async def loop():
        level_at_start.set_result(store.cluster.feature_level)
        await asyncio.Future()

    groups = [LoopGroup("any", lambda: [SimpleNamespace(name="any", run=loop)])]
    health, steady_clock = LoopHealth(), SimpleNamespace(lead=lambda term: term())
    supervisor = LeaderSupervisor(Leader(), migrate_at_second_attempt, lambda: groups, health, steady_clock)
    running = asyncio.create_task(supervisor.run())
    assert await level_at_start == OLDEST_LEVEL
    assert not health.failures()
    await cancel(running)


@on_virtual_time
async def test_a_request_waits_for_the_migrations():
    store = await store_at(OLDEST_LEVEL - 1)
    router = LeaderRouter(None, partial(until_migrated, store))
    router.use(Leader())
    with pytest.raises(TurnedAway, match="data of an earlier release"):
        await router.leader_channel()
    request = asyncio.create_task(router.leader_channel())
    await asyncio.sleep(1)
    assert not request.done()
    await migrate(store)
    assert await request is None
    assert await router.leader_channel() is None
