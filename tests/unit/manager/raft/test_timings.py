"""What a member measures about itself."""

from types import SimpleNamespace

from flota.base import deadlines
from flota.manager.raft.timings import Timings
from flota.v1.raft_pb2 import Entry, MemberTimings
from tests.unit.manager.raft.cores import follower, receive, sent
from tests.unit.manager.raft.driver import driven


def test_the_time_without_a_leader_lasts_until_an_entry_of_the_next_one_is_applied(monkeypatch):
    clock = SimpleNamespace(now=100, monotonic=lambda: clock.now)
    monkeypatch.setattr("flota.manager.raft.timings.time", clock)
    raft = follower()
    timings = Timings(raft, SimpleNamespace(write_time=0))

    def after(kind, **fields):
        receive(raft, 2, kind, **fields)
        sent(raft)
        clock.now += 1
        timings.update()
        return timings.report.leaderless_ms, timings.failed_elections

    assert after("UNSPECIFIED") == after("VOTE", term=1) == (0, 0)
    assert after("APPEND", term=1, entries=[Entry(index=1, term=1)], commit=1) == (0, 0)
    assert after("APPEND_RESPONSE", term=2) == (1, 0)
    assert after("APPEND_RESPONSE", term=3) == (1000, 1)
    assert after("HEARTBEAT", term=3) == (2000, 1)
    outage = timings.outage([timings.report, MemberTimings(), MemberTimings(leaderless_ms=9000)])
    assert (outage.seconds, outage.failed_elections) == (2, 1)
    assert after("APPEND", term=3, index=1, log_term=1, entries=[Entry(index=2, term=3)], commit=2) == (0, 0)
    timings.record_lag(20)
    timings.update()
    assert timings.report.lag_ms == 1000 * deadlines.MAX_MANAGER_LAG


@driven
async def test_the_loss_of_the_leader_is_reported_before_a_vote_is_written(driver):
    node = await driver.start()
    await driver.append(Entry(), commit=2)
    driver.disk.write_time = 1
    await driver.receive(2, "TIMEOUT_NOW")
    assert node.timings.report.leaderless_ms
