"""When a member with another history stops taking part, and when it gives up its log."""

import asyncio
from types import SimpleNamespace

import pytest

from flota.manager.raft.history import is_outgrown, must_rejoin
from flota.manager.raft.interface import RaftConfig
from flota.manager.raft.rejoin import report_conflicting_logs, until_rejoined
from flota.manager.raft.set_aside import conflicting_logs
from flota.manager.raft.state_check import CHECK_INTERVAL, StateCheck
from flota.manager.raft.storage import Storage
from flota.rpc.errors import PermissionDenied, Unavailable
from flota.v1.raft_pb2 import ConfState, Entry, MemberHistory, RaftCheckResponse, StateHash, TermStart
from tests.simulation.scenes import on_virtual_time
from tests.unit.manager.raft.cores import configuration, follower, leader
from tests.unit.manager.raft.driver import NEW_ID, begin, driven, failing, follow, settle
from tests.unit.manager.raft.machines import Register


def history(id, voters=(1, 2, 3), removed=(), incarnation=0, leads=True):
    """Return a history. Those with different incarnations conflict."""
    starts, conf = [TermStart(index=2, term=2, incarnation=incarnation)], ConfState(voters=voters, removed=removed)
    return MemberHistory(raft_id=id, term=2, commit=2, term_starts=starts, conf_state=conf, leads=leads)


CONFLICTING = history(2, incarnation=7)


@pytest.mark.parametrize(
    ("own", "other", "expected"),
    [
        (history(1, [1]), history(2), True),
        (history(1, [1, 2]), history(2), True),
        (history(1, [1, 3]), history(2), False),
        (history(1, [1, 2]), history(2, [1, 2]), False),
        (history(1, [1], removed=[3]), history(2), False),
    ],
)
def test_a_group_is_outgrown_if_it_is_no_quorum_of_its_successor(own, other, expected):
    assert is_outgrown(own, other) == expected


@pytest.mark.parametrize(
    ("other", "has_leader", "is_removed", "expected"),
    [
        (history(2), False, False, False),
        (history(2), False, True, True),
        (history(2, leads=False), False, True, False),
        (history(2, [2]), False, True, False),
        (history(2, [2, 3], removed=[1]), False, False, True),
        (CONFLICTING, False, False, True),
        (CONFLICTING, True, False, False),
        (history(2, [1, 2, 3, 4], incarnation=7), True, False, True),
        (history(2, [1, 2, 3, 4]), True, False, False),
    ],
)
def test_a_member_gives_way_only_to_a_leader_that_it_cannot_follow(other, has_leader, is_removed, expected):
    assert must_rejoin(history(1), other, has_leader, is_removed) == expected


@driven
async def test_a_conflicting_member_is_ignored_and_a_conflicting_majority_excludes_while_it_runs(driver):
    node = await driver.lead()
    problems = await follow(node.problems())
    node.history.compare(2, history(2))
    await driver.receive(2, "HEARTBEAT", term=9)
    assert (node.led_term, [member.diverged for member in node.members]) == (2, [False, True, False])
    assert "m2:2377, its history differs), m3 (m3:2377)" in str(node.quorum.error())
    for report, is_excluded in ((history(3), True), (MemberHistory(), False), (history(3), True)):
        node.history.compare(3, report)
        await settle()
        assert bool(problems[-1]) == bool(node.commit_error) == (not node.is_leader) == is_excluded
    for seconds, is_excluded in ((14, True), (1.1, False)):
        asyncio.get_running_loop().jump(seconds)
        await settle()
        assert bool(node.exclusion) == is_excluded


@pytest.mark.parametrize(("removed", "is_excluded"), [([], True), ([2], False)])
@driven
async def test_an_outgrown_group_is_excluded_but_not_by_a_member_that_it_removed(driver, removed, is_excluded):
    node = await driver.start(ConfState(voters=[1], removed=removed))
    node.history.compare(2, history(2, removed=removed))
    assert node.history.is_excluded == is_excluded


@driven
async def test_a_history_is_reported_again_with_a_new_term_and_after_an_interval(driver):
    watch = (await driver.start()).history
    assert watch.report is watch.report
    await driver.append()
    report = watch.report
    assert report.term == 2
    asyncio.get_running_loop().jump(2)
    assert watch.report is not report


async def follower_of(driver, answer, conf=None):
    """Start a member whose leader never times out. `answer` is the result of a check of that leader."""
    node = await driver.start(conf, config=RaftConfig(tick=60))
    await driver.append(Entry(), commit=2)
    if isinstance(answer, MemberHistory):
        answer = RaftCheckResponse(node_id="m2", history=answer)
    driver.peers.answers["m2:2377"] = answer
    return node


@pytest.mark.parametrize(
    ("answer", "is_removed", "rejoins"),
    [
        (CONFLICTING, False, True),
        (history(2), False, False),
        (history(2), True, True),
        (RaftCheckResponse(node_id="m1", history=CONFLICTING), False, False),
        # A member without a log reports no history.
        (RaftCheckResponse(node_id="m2"), False, False),
        (RaftCheckResponse(node_id="m2"), True, True),
    ],
)
@driven
async def test_a_member_rejoins_after_two_checks_without_a_leader(driver, answer, is_removed, rejoins):
    node = await follower_of(driver, answer)
    if is_removed:
        node.mark_removed("removed")
    await driver.receive(3, "APPEND_RESPONSE", term=3)
    rejoining = await begin(until_rejoined(node, ["named:2377"]))
    await asyncio.sleep(3)
    assert not rejoining.done()
    await asyncio.sleep(2)
    assert rejoining.done() == node.removed.is_set() == rejoins
    assert driver.peers.joins == [("m2:2377", "m1:2377", 0)] * rejoins
    assert (await driver.open()).raft.id == (NEW_ID if rejoins else 1)
    assert bool(conflicting_logs(driver.directory)) == (answer is CONFLICTING)


@pytest.mark.parametrize(
    ("cause", "attempts"), [("", 0), ("named", 3), ("opponent", 4), ("learner", 3), ("named, with a failed disk", 0)]
)
@driven
async def test_a_member_with_a_leader_asks_the_others_only_for_a_cause(driver, cause, attempts):
    grown = history(2, [1, 2, 3, 4], incarnation=7)
    node = await follower_of(driver, grown, configuration([2, 3], [1]) if cause == "learner" else None)
    driver.peers.refusals["m2:2377"] = Unavailable("no quorum")
    if cause == "opponent":
        node.history.compare(2, CONFLICTING)
    with failing(Storage, "persist"):
        if "disk" in cause:
            await driver.append(Entry())
        await begin(until_rejoined(node, ["m2:2377"] if "named" in cause else []))
        await asyncio.sleep(9)
    assert (len(driver.peers.joins), node.removed.is_set()) == (attempts, False)


@pytest.mark.parametrize(("address", "is_believed"), [("m3:2377", True), ("named", True), ("drill", False)])
@driven
async def test_only_a_member_or_a_named_manager_can_report_a_removal(driver, address, is_believed):
    node = await follower_of(driver, RaftCheckResponse(node_id="m2", history=history(2), other_addresses=[address]))
    driver.peers.answers[address] = PermissionDenied("no manager")
    await begin(until_rejoined(node, ["named"]))
    await asyncio.sleep(5)
    assert node.removed.is_set() == is_believed


@driven
async def test_each_conflicting_log_is_a_condition_until_it_is_removed(driver):
    await driver.start()
    for id in (5, 6):
        await driver.node.retire(id, has_conflict=True)
        await driver.open()
    reporting = await begin(report_conflicting_logs(driver.directory))
    for number in (1, 2):
        assert len(driver.conditions.listed()) == 3 - number
        (driver.directory / f"set-aside-{number}").rename(driver.directory / f"archived-{number}")
        await asyncio.sleep(2)
    assert (reporting.result(), driver.conditions.listed()) == (None, [])


@pytest.mark.parametrize(
    ("voters", "differing", "blamed"), [(3, [2], [2]), (3, [2, 3], [1]), (2, [2], [2]), (3, [], [])]
)
def test_the_minority_is_blamed_for_different_hashes(voters, differing, blamed):
    check = StateCheck(follower(configuration(range(1, voters + 1))), Register())
    check.own = StateHash(index=5, digest=b"own")
    for id in range(2, voters + 1):
        check.compare(id, StateHash(index=5))
        if id not in differing:
            check.compare(id, check.own)
    assert list(filter(check.differs, (1, 2, 3))) == blamed


@pytest.mark.parametrize(("voters", "checks"), [([1], []), ([1, 2], [True])])
@on_virtual_time
async def test_only_the_newest_capture_is_hashed_and_only_a_group_begins_checks(voters, checks):
    raft, hashed = leader(configuration(voters)), []
    check = StateCheck(raft, SimpleNamespace(hasher=lambda: lambda: hashed.append(None) or b"hash"))
    check.capture(4)
    check.capture(5)
    await begin(check.run())
    await asyncio.sleep(CHECK_INTERVAL)
    assert (check.own.index, check.own.digest, len(hashed)) == (5, b"hash", 1)
    assert [entry.checks_state for entry in raft.ready().entries] == checks


@driven
async def test_the_state_is_hashed_at_the_last_check_of_a_batch(driver):
    node = await driver.start()
    await driver.append(Entry(checks_state=True), Entry(checks_state=True), Entry(), Entry(data=b"a"), commit=5)
    own = node.history.current().state_hash
    assert (own.index, own.digest) == (3, Register().hasher()())
    node.history.compare(2, MemberHistory(state_hash=StateHash(index=3, encoding=own.encoding)))
    assert node.members[1].diverged
