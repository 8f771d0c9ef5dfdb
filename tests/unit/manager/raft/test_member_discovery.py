"""The search for members whose addresses have changed."""

import asyncio

import pytest

from flota.manager.raft.interface import RaftConfig
from flota.manager.raft.storage import Storage
from flota.v1.raft_pb2 import ConfChange, Entry, Member, RaftCheckResponse
from tests.unit.manager.raft.driver import driven, failing, settle


@driven
async def test_a_missing_member_is_found_through_another_manager(driver):
    node = await driver.start()
    driver.peers.lose(2)
    driver.peers.answers = {
        "hint": RaftCheckResponse(node_id="m3", other_addresses=["moved", ""]),
        "moved": RaftCheckResponse(node_id="m2"),
    }
    node.finder.hint(["hint"])
    await settle()
    assert sorted(driver.peers.addresses()) == ["m3:2377", "moved"]
    assert "" not in driver.peers.asked


@pytest.mark.parametrize(("answering", "chosen"), [(["copy"], "copy"), (["copy", "m2:2377"], "m2:2377")])
@driven
async def test_a_members_new_address_is_used_only_if_it_has_left_its_old_one(driver, answering, chosen):
    node = await driver.start()
    driver.peers.answers = dict.fromkeys(answering, RaftCheckResponse(node_id="m2"))
    node.add_sender(Member(raft_id=2, address="copy"))
    await settle()
    assert driver.peers.address_of(2) == chosen
    await asyncio.sleep(2)
    driver.peers.asked.clear()
    node.add_sender(Member(raft_id=2, address=chosen))
    await asyncio.sleep(3)
    assert not driver.peers.asked


@pytest.mark.parametrize("announced", ["moved", "m4:2377"])
@driven
async def test_a_member_that_connects_before_the_log_names_it_is_sought_only_if_it_has_moved(driver, announced):
    node = await driver.start()
    driver.peers.answers = {announced: RaftCheckResponse(node_id="m4")}
    node.add_sender(Member(raft_id=4, node_id="m4", address=announced))
    added = ConfChange.Change(type="TYPE_ADD_LEARNER", member=Member(raft_id=4, node_id="m4", address="m4:2377"))
    data = ConfChange(changes=[added]).SerializeToString()
    await driver.append(Entry(type=Entry.TYPE_CONF_CHANGE, data=data), commit=2)
    assert driver.peers.address_of(4) == "m4:2377"
    await asyncio.sleep(1.1)
    assert driver.peers.address_of(4) == announced
    assert bool(driver.peers.asked) == (announced == "moved")


@driven
async def test_searches_slow_down_to_a_limit_and_resume_when_a_member_connects(driver):
    node = await driver.start(config=RaftConfig(tick=60))
    node.finder.hint(["hint"])
    await settle()
    driver.peers.lose(2)
    # The pauses are 1, 1.5, 2.25, 3.375, 5 and 5 seconds.
    await asyncio.sleep(18.2)
    assert driver.peers.asked.count("hint") == 6
    node.add_sender(Member(raft_id=2, address="hint"))
    await settle()
    assert driver.peers.asked.count("hint") == 7


@driven
async def test_only_the_newest_hints_are_kept(driver):
    node, hints = await driver.start(), [f"hint{number}" for number in range(65)]
    node.finder.hint(hints)
    assert set(hints) - set(node.finder.addresses) == {"hint0"}


@driven
async def test_a_member_with_a_failed_disk_does_not_search_for_itself(driver):
    await driver.start()
    with failing(Storage, "persist"):
        await driver.append()
        await asyncio.sleep(1.1)
    assert not driver.peers.asked
