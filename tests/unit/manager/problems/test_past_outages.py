"""A leader reports the time without a leader before its term, and the tasks that leases have killed."""

import pytest

from flota.manager.problems.model import Facts, View
from flota.manager.problems.rules.past_outages import expired_leases, leader_outage
from flota.manager.problems.tracker import record_of
from flota.manager.raft.timings import LeaderOutage
from flota.manager.volumes.leases import rules
from tests.unit.manager.volumes.swarm import Volumes

NOW = 1_800_000_000


@pytest.mark.parametrize(("seconds", "failed", "pending"), [(12, 1, []), (12, 3, [True]), (70, 0, [False])])
async def test_only_a_long_time_without_a_leader_is_an_alarm_which_later_leaders_keep(seconds, failed, pending):
    store = (await Volumes().fill("copies=3")).store
    facts = Facts(leader_outage=lambda: LeaderOutage(seconds, failed, NOW))
    problems = list(leader_outage.check(View(store, NOW, facts)))
    assert [problem.pending for problem in problems] == pending
    await store.update(lambda tx: [tx.create(record_of(problem, NOW)) for problem in problems])
    assert list(leader_outage.check(View(store, NOW + 60))) == [problem for problem in problems if not problem.pending]
    assert not list(leader_outage.check(View(store, NOW + 601, facts)))


async def test_each_task_that_a_lease_killed_is_listed_for_ten_minutes():
    swarm = await Volumes().fill("copies=3,lease=20s")
    tasks = [await swarm.add_task("a", holds_lease=True) for _ in range(2)]
    await swarm.store.update(lambda tx: [rules.end(tx, task.id, "any text", NOW) for task in tasks])
    crashed = await swarm.add_task("a", holds_lease=True)
    crash = {"state": "TASK_STATE_FAILED", "error": "exit code 1", "applied_at": {"seconds": int(NOW)}}
    await swarm.change(swarm.store.tasks.get(crashed.id), status=crash)
    service = swarm.store.services.get(tasks[0].service_id)
    assert len({problem.id for problem in expired_leases.check(View(swarm.store, NOW), service)}) == 2
    assert not list(expired_leases.check(View(swarm.store, NOW + 601), service))
