"""Callers that wait for a proposal or a read, and may give up at any time."""

from itertools import count

import pytest
from prometheus_client import CollectorRegistry

from flota.manager.raft.core import ReadState
from flota.manager.raft.interface import LeftInLog, NoQuorum, NotLeader, ProposalDropped
from flota.manager.raft.metrics import RaftMetrics
from flota.manager.raft.proposals import Proposals
from flota.manager.raft.read_barrier import ReadBarrier
from flota.v1.raft_pb2 import Entry


@pytest.fixture
def proposals():
    return Proposals(count(1), RaftMetrics(CollectorRegistry()))


def propose(proposals):
    id, future = proposals.expect()
    entry = Entry(proposal_id=id)
    proposals.add(entry)
    return entry, future


async def test_a_proposal_whose_caller_gave_up_never_reaches_the_log(proposals):
    (cancelled, cancelled_future), (forgotten, _), (wanted, future) = (propose(proposals) for _ in range(3))
    cancelled_future.cancel()
    proposals.forget(forgotten.proposal_id)
    assert proposals.take() == [wanted]
    proposals.applied(cancelled, "too late")
    proposals.refuse([cancelled, forgotten, wanted], NotLeader())
    proposals.fail(NoQuorum("a later error"))
    assert isinstance(future.exception(), NotLeader)


@pytest.mark.parametrize(("error", "undecided"), [(NoQuorum("lost"), LeftInLog), (NotLeader(), ProposalDropped)])
async def test_only_a_proposal_in_the_log_fails_as_undecided(proposals, error, undecided):
    _, in_log = propose(proposals)
    proposals.take()
    _, queued = propose(proposals)
    proposals.fail(error, since=proposals.oldest - 1)
    assert not in_log.done()
    proposals.fail(error)
    assert type(in_log.exception()) is undecided
    assert queued.exception() is error


async def test_a_round_of_reads_needs_a_leader_and_a_waiting_caller():
    reads = ReadBarrier(count(1))
    read = reads.ask()
    assert not reads.begin_round(led=False)
    read.cancel()
    assert not reads.begin_round(led=True)


async def test_a_read_is_served_once_its_index_is_applied():
    reads = ReadBarrier(count(1))
    cancelled, read = reads.ask(), reads.ask()
    reads.serve([ReadState(5, reads.begin_round(led=True))], applied=4)
    assert not read.done()
    cancelled.cancel()
    reads.serve([], applied=5)
    assert read.done()


async def test_an_answer_of_a_former_leader_serves_no_read():
    reads = ReadBarrier(count(1))
    read, context = reads.ask(), reads.begin_round(led=True)
    reads.forget_rounds()
    reads.serve([ReadState(5, context)], applied=5)
    assert not read.done()


async def test_a_proposal_fails_at_its_deadline(proposals):
    _, future = propose(proposals)
    proposals.fail(NotLeader(), since=proposals.oldest)
    assert future.exception()
