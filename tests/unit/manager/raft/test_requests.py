"""Proposals, reads and leadership transfers of a running member."""

import asyncio
import weakref

import pytest

from flota.manager.raft.interface import NoQuorum, NotLeader, ProposalDropped, RaftConfig, RaftError, TooMuchInFlight
from flota.specs.rules.cluster import MAX_LEASE
from flota.v1.raft_pb2 import Entry
from tests.unit.manager.raft.cores import change
from tests.unit.manager.raft.driver import begin, driven, kind_of, message, now, settle


@driven
async def test_a_proposal_is_committed_without_waiting_for_a_tick(driver):
    node = await driver.lead()
    assert (await begin(node.propose(b"a"))).result() == (3, b"a")
    assert 0 < driver.metric("commit_seconds_sum") < 0.005


@driven
async def test_a_proposal_waits_for_an_election_and_is_referred_to_the_winner(driver):
    node = await driver.start()
    proposals = [await begin(node.propose(b"a")), await begin(node.propose_conf_change(change()))]
    await driver.append()
    assert [proposal.exception().leader_address for proposal in proposals] == ["m2:2377"] * 2


@driven
async def test_a_queued_proposal_is_refused_if_the_leader_is_deposed(driver):
    node = await driver.lead()
    asyncio.get_running_loop().call_soon(node.receive, [message(2, "APPEND_RESPONSE", term=3)])
    with pytest.raises(NotLeader):
        await node.propose(b"a")


@driven
async def test_a_proposal_in_the_log_stays_pending_until_another_member_leads(driver):
    node = await driver.start(config=RaftConfig(max_uncommitted_bytes=1))
    driver.peers.ignoring = {"APPEND"}
    await driver.receive(2, "TIMEOUT_NOW")
    proposal = await begin(node.propose(b"a"))
    with pytest.raises(TooMuchInFlight):
        await node.propose(b"b")
    await driver.receive(2, "APPEND_RESPONSE", term=2, index=2)
    await driver.receive(2, "APPEND_RESPONSE", term=3)
    assert not proposal.done()
    await driver.receive(2, "HEARTBEAT", term=3)
    assert isinstance(proposal.exception(), ProposalDropped)


@driven
async def test_each_proposal_has_its_own_timeout(driver):
    node = await driver.lead(config=RaftConfig(request_timeout=1))
    driver.peers.ignoring = {"APPEND"}
    first = await begin(node.propose(b"a"))
    await asyncio.sleep(0.9)
    second = await begin(node.propose(b"b"))
    assert not first.done()
    await asyncio.sleep(0.3)
    assert isinstance(first.exception(), NoQuorum)
    assert second.cancel()


@driven
async def test_a_follower_repeats_its_read_request_and_accepts_a_late_answer_to_the_first(driver):
    node = await driver.start()
    await driver.append(Entry(data=b"a"))
    read = await begin(node.read_barrier())
    [request] = driver.peers.take("READ_INDEX")
    await asyncio.sleep(0.31)
    assert len(driver.peers.take("READ_INDEX")) == 1
    await driver.receive(2, "READ_INDEX_RESPONSE", term=2, index=2, context=request.context)
    assert not read.done()
    await driver.append(commit=2)
    assert read.result() is None


@driven
async def test_a_read_without_a_leader_fails_on_time_and_is_not_sent_later(driver):
    node = await driver.start(config=RaftConfig(request_timeout=0.1))
    with pytest.raises(NoQuorum):
        await asyncio.wait_for(node.read_barrier(), 0.11)
    await driver.append()
    assert not driver.peers.take("READ_INDEX")


@pytest.mark.parametrize(
    ("lease", "age", "is_served"), [(0, 0, False), (0.2, 0.18, True), (0.2, 0.21, False), (9, MAX_LEASE + 0.01, False)]
)
@driven
async def test_an_isolated_leader_serves_reads_only_during_its_lease(driver, lease, age, is_served):
    node = await driver.lead(config=RaftConfig(lease=lease))
    await asyncio.sleep(0.151 - now())
    driver.peers.lose(2, 3)
    await asyncio.sleep(age)
    assert (await begin(node.read_barrier())).done() == is_served


@driven
async def test_a_followers_read_is_not_served_from_a_lease_that_ended_since_the_last_tick(driver):
    node = await driver.lead(config=RaftConfig(lease=0.05))
    await node.read_barrier()
    driver.peers.lose(2, 3)
    await asyncio.sleep(0.06)
    await driver.receive(2, "READ_INDEX", term=2)
    assert not driver.peers.take("READ_INDEX_RESPONSE")


@driven
async def test_a_transfer_prefers_a_reachable_member_and_ends_when_that_leads(driver):
    node = await driver.lead()
    driver.peers.lose(2)
    transfer = await begin(node.transfer_leadership())
    assert {"HEARTBEAT", "TIMEOUT_NOW"} <= {kind_of(sent) for sent in driver.peers.sent if sent.to == 3}
    with pytest.raises(NotLeader):
        await node.propose(b"a")
    await asyncio.sleep(1.3)
    await driver.receive(3, "APPEND_RESPONSE", term=3)
    transfer.result()
    finishing = await begin(node.finish_transfer())
    assert not finishing.done()
    await driver.receive(3, "HEARTBEAT", term=3)
    finishing.result()


@driven
async def test_the_end_of_a_transfer_waits_for_pending_proposals(driver):
    node = await driver.lead()
    driver.peers.ignoring = {"APPEND"}
    await begin(node.propose(b"a"))
    finishing = await begin(node.finish_transfer())
    assert not finishing.done()
    await driver.receive(2, "APPEND_RESPONSE", term=2, index=3)
    finishing.result()


@pytest.mark.parametrize("is_removed", [False, True])
@driven
async def test_a_transfer_fails_if_the_leader_stops_or_is_removed(driver, is_removed):
    node = await driver.lead()
    transfer = await begin(node.transfer_leadership())
    if is_removed:
        node.mark_removed("removed")
    else:
        await driver.crash()
    with pytest.raises(RaftError, match="in time"):
        await transfer


@driven
async def test_the_result_of_a_proposal_is_not_kept_in_memory(driver):
    node = await driver.lead()
    driver.state.apply = lambda *_: set()
    result = weakref.ref(await node.propose(b"a"))
    await settle()
    assert result() is None


@pytest.mark.parametrize(("address", "words"), [("m2:2377", "the leader is at m2:2377"), ("", "there is no leader")])
def test_a_refusal_says_where_the_leader_is(address, words):
    assert words in str(NotLeader(address))


@driven
async def test_a_pending_proposal_fails_as_soon_as_the_quorum_is_lost(driver):
    node = await driver.lead()
    driver.peers.lose(2, 3)
    with pytest.raises(NoQuorum, match="lost its quorum"):
        await asyncio.wait_for(node.propose(b"a"), 2 * node.config.silence)


@driven
async def test_a_read_is_not_served_by_the_late_answer_of_a_former_leader(driver):
    node = await driver.start()
    await driver.append()
    read = await begin(node.read_barrier())
    [request] = driver.peers.take("READ_INDEX")
    await asyncio.sleep(0.65)
    assert not node.leader_address
    await driver.receive(2, "READ_INDEX_RESPONSE", term=2, index=1, context=request.context)
    assert read.cancel()
