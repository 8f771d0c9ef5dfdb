"""Joins, promotions, removals and new addresses, as one member carries them out."""

import asyncio
from types import SimpleNamespace

import pytest

from flota.manager.raft.interface import MembershipRefused, NoQuorum, NotLeader, RaftError
from flota.manager.raft.membership_service import MembershipServicer
from flota.rpc.errors import AlreadyExists, InvalidArgument, Unavailable
from flota.v1.raft_pb2 import Entry, RaftCheckResponse, RaftJoinRequest, RaftLeaveRequest
from tests.unit.manager.raft.cores import change, configuration
from tests.unit.manager.raft.driver import begin, driven, now, settle


def addresses(node):
    return [member.address for member in node.members]


@pytest.mark.parametrize(("host", "seen_as"), [("m4", "m4"), ("0.0.0.0", "peer"), ("[::]", "peer")])
@driven
async def test_a_joiner_becomes_a_voter_at_once_and_can_leave(driver, host, seen_as):
    node, service = await driver.lead(), MembershipServicer()
    service.attach(node.changes)
    await service.Join(RaftJoinRequest(address=f"{host}:2377"), SimpleNamespace(peer=lambda: "ipv4:peer:5000"))
    assert not driver.peers.take("HEARTBEAT")
    await settle()
    assert (addresses(node)[3], node.members[3].voter) == (f"{seen_as}:2377", True)
    (await begin(service.Leave(RaftLeaveRequest(node_id=seen_as), None))).result()
    assert len(node.members) == 3


@pytest.mark.parametrize(("behind", "is_promoted"), [(100, True), (101, False)])
@driven
async def test_a_learner_is_promoted_only_when_it_has_caught_up(driver, behind, is_promoted):
    node = await driver.start(configuration([1, 2], [3]))
    driver.peers.ignoring = {3}
    await driver.receive(2, "TIMEOUT_NOW")
    node.raft.propose([Entry() for _ in range(behind)])
    await node.read_barrier()
    await settle()
    driver.peers.ignoring = {"APPEND"}
    await driver.receive(3, "APPEND_RESPONSE", term=2, index=2)
    assert node.raft.is_changing_membership == is_promoted


@pytest.mark.parametrize("ignored", ["APPEND", "HEARTBEAT"])
@driven
async def test_a_learner_must_answer_both_appends_and_heartbeats(driver, ignored):
    node = await driver.open()
    driver.peers.ignoring = {ignored}
    await node.changes.join("m2", "m2:2377", 0)
    await asyncio.sleep(2.5)
    assert (await begin(node.remove_member("m2"))).result() is None
    assert addresses(node) == ["m1:2377"]


@driven
async def test_a_removed_member_is_told_that_its_removal_is_committed(driver):
    node = await driver.lead()
    await node.remove_member("m3")
    assert max(sent.commit for sent in driver.peers.sent if sent.to == 3) == 3


@driven
async def test_a_removal_needs_a_quorum_of_answers_and_no_more(driver):
    node = await driver.lead(configuration(range(1, 6)))
    await asyncio.sleep(2)
    driver.peers.ignoring, began = {4, 5}, now()
    with pytest.raises(MembershipRefused, match="bring m4, m5 back"):
        await node.changes.join("m2", "m2:2377", 0)
    assert 1.6 <= now() - began < 1.8
    assert (await begin(node.remove_member("m5"))).result() is None


@driven
async def test_a_learner_is_removed_although_a_voter_reports_a_disk_problem(driver):
    node = await driver.start(configuration([1, 2], [3]))
    driver.peers.lose(3)
    await driver.receive(2, "TIMEOUT_NOW")
    driver.peers.servicer.problems[2] = "EIO"
    await node.remove_member("m3")


@driven
async def test_a_change_gives_up_behind_one_that_is_not_committed(driver):
    node = await driver.lead()
    driver.peers.ignoring = {"APPEND"}
    await begin(node.propose_conf_change(change(remove=3)))
    with pytest.raises(MembershipRefused, match="in flight"):
        await node.remove_member("m2")
    assert 0.9 < now() < 1.1


@pytest.mark.parametrize(("node_id", "raft_id"), [("m2", 0), ("m9", 3)])
@driven
async def test_a_deposed_leader_refuses_no_join_from_its_outdated_state(driver, node_id, raft_id):
    node = await driver.lead()
    node.changes.may_join = lambda _: False
    driver.peers.lose(2, 3)
    with pytest.raises(NoQuorum):
        await node.changes.join(node_id, f"{node_id}:2377", raft_id)


@driven
async def test_a_follower_refuses_a_removal_at_once(driver):
    node = await driver.start()
    assert isinstance((await begin(node.remove_member("m9"))).exception(), NotLeader)


@pytest.mark.parametrize(
    ("address", "is_up", "responder", "is_clone"),
    [
        ("m2:9", True, RaftCheckResponse(node_id="m2", address="m2:2377"), True),
        ("m2:9", False, RaftCheckResponse(node_id="m2", address="m2:2377"), False),
        ("m2:9", True, RaftCheckResponse(node_id="m2", address="m2:9"), False),
        ("m2:9", True, RaftCheckResponse(node_id="m3", address="m2:2377"), False),
        ("m2:9", True, None, False),
        ("m2:2377", True, RaftCheckResponse(node_id="m2", address="0.0.0.0:2377"), False),
    ],
)
@driven
async def test_a_member_may_move_unless_it_still_runs_at_its_address(driver, address, is_up, responder, is_clone):
    node = await driver.lead()
    driver.peers.answers = {"m2:2377": responder, "m3:2377": RaftCheckResponse(node_id="m2", address="m3:2377")}
    if not is_up:
        driver.peers.lose(2)
    joining = await begin(node.changes.join("m2", address, 2))
    assert isinstance(joining.exception(), AlreadyExists) == is_clone
    assert (address in addresses(node)) != is_clone


@driven
async def test_a_leader_commits_its_new_address_once(driver):
    node = await driver.lead(address="new:2377")
    await asyncio.sleep(1.1)
    assert (addresses(node)[0], node.raft.log.last_index, driver.peers.joins) == ("new:2377", 3, [])


@pytest.mark.parametrize(
    ("address", "refusals", "told"),
    [
        ("m1:2377", {}, []),
        ("new:2377", {}, ["m3"]),
        ("new:2377", {"m3:2377": Unavailable("down")}, ["m3", "m2"]),
        ("new:2377", {"m3:2377": AlreadyExists("clone")}, ["m3"]),
    ],
)
@driven
async def test_a_follower_reports_its_new_address_to_the_leader_first(driver, address, refusals, told):
    await driver.start(address=address)
    driver.peers.refusals = refusals
    await driver.receive(3, "HEARTBEAT", term=2)
    await asyncio.sleep(1.2)
    assert driver.peers.joins == [(f"{name}:2377", address, 1) for name in told]


@pytest.mark.parametrize(("is_elected", "address"), [(True, "new:2377"), (False, "m1:2377")])
@driven
async def test_only_an_election_ends_an_unanswered_report_of_an_address(driver, is_elected, address):
    node, answers = await driver.start(address="new:2377"), []

    async def join(*_):
        answers.append(asyncio.get_running_loop().create_future())
        await answers[-1]

    driver.patch.setattr(driver.peers, "join", join)
    await asyncio.sleep(1)
    if is_elected:
        await driver.receive(2, "HEARTBEAT", term=2)
        await driver.receive(2, "TIMEOUT_NOW", term=2)
    await asyncio.sleep(1.5)
    assert (addresses(node)[0], [answer.cancelled() for answer in answers]) == (address, [is_elected])


@driven
async def test_a_node_that_is_no_manager_cannot_join(driver):
    node = await driver.lead()
    node.changes.may_join = lambda node_id: node_id != "m4"
    with pytest.raises(MembershipRefused, match="none of the swarm's managers"):
        await node.changes.join("m4", "m4:2377", 0)
    assert len(node.members) == 3


@pytest.mark.parametrize(
    ("address", "raft_id", "reason"), [("m3:2377", 0, "answers there"), ("m2:2377", 3, "belongs to m3")]
)
@driven
async def test_a_joiner_gets_neither_the_address_nor_the_id_of_another_node(driver, address, raft_id, reason):
    node = await driver.lead()
    with pytest.raises(InvalidArgument, match=reason):
        await node.changes.join("m2", address, raft_id)
    assert node.raft.conf == configuration()


@pytest.mark.parametrize(("raft_id", "removed"), [(2, []), (0, [2])])
@driven
async def test_a_node_that_joins_again_keeps_its_member_only_with_its_id(driver, raft_id, removed):
    node = await driver.lead()
    response = await node.changes.join("m2", "m2:9", raft_id)
    assert [member.raft_id for member in response.members if member.node_id == "m2"] == [response.raft_id]
    assert (node.raft.conf.removed, response.raft_id == 2) == (removed, not removed)


@driven
async def test_a_follower_refers_joins_and_transfers_to_the_leader(driver):
    node = await driver.start()
    await driver.append()
    node.changes.may_join = lambda _: False
    for request in (node.changes.join("m4", "m4:2377", 0), node.transfer_leadership()):
        with pytest.raises(NotLeader, match="m2:2377"):
            await request


@driven
async def test_the_last_manager_can_neither_leave_nor_hand_over(driver):
    node = await driver.open()
    with pytest.raises(MembershipRefused, match="last manager"):
        await node.remove_member("m1")
    for transferee, reason in ((None, "no other manager"), ("m2", "m2 is not a manager")):
        with pytest.raises(RaftError, match=reason):
            await node.transfer_leadership(transferee)


@driven
async def test_a_removal_that_needs_a_member_with_a_failed_disk_is_refused_at_once(driver):
    node = await driver.lead()
    driver.peers.servicer.problems[3] = "EIO"
    assert "bring m3 back" in str((await begin(node.remove_member("m2"))).exception())


@driven
async def test_a_removal_that_waits_for_answers_ends_with_the_leadership(driver):
    node = await driver.lead()
    driver.peers.ignoring = {3}
    removal = await begin(node.remove_member("m2"))
    await driver.receive(2, "HEARTBEAT", term=3)
    assert isinstance(removal.exception(), NotLeader)


@driven
async def test_a_leader_that_is_deposed_during_a_promotion_skips_the_other_learners(driver):
    node = await driver.start(configuration([1, 2], [3, 4]))
    driver.peers.servicer.problems[3] = "EIO"
    await driver.receive(2, "TIMEOUT_NOW")
    await driver.receive(2, "HEARTBEAT", term=3)
    await asyncio.sleep(0.1)
    assert (await node.wait_for_leader(), node.raft.conf.learners) == ("m2:2377", [3, 4])
