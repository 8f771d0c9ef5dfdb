"""Deploys that wait for a stack take their turns in order."""

import asyncio

import pytest

from flota.client.session import connect
from flota.client.stacks import actions, queueing
from flota.client.stacks.inventory import history
from flota.client.stacks.reporting import Options, Reporter
from flota.manager.access.owners import caller_of
from flota.manager.controllers.stacks import queues
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import FailedPrecondition, OutOfSequence, PermissionDenied, ResourceExhausted
from flota.stacks.translation.stack import translate
from flota.v1.stack_pb2 import ApplyStackRequest, DeployInput, DeployQueue, GetStackRequest, QueueForStackRequest
from flota.v1.types_pb2 import NodeRole
from flota.v1.users_pb2 import Owner
from tests.unit.stacks.helpers import project

LEAVE, RENEW = QueueForStackRequest.ACTION_LEAVE, QueueForStackRequest.ACTION_RENEW


def stack(version):
    return translate(project(f"services: {{web: {{image: 'web:{version}'}}}}"), "shop")


def call(swarm, method, request, caller: Caller | None = None):
    async def run():
        set_caller(caller or caller_of(Owner()))
        return await getattr(swarm.control, method)(request, None)

    return swarm.run(run())


def poll(swarm, ticket, waited=0, name="shop", **fields):
    request = QueueForStackRequest(name=name, ticket=ticket, client=ticket, waited={"seconds": waited}, **fields)
    return call(swarm, "QueueForStack", request)


def apply(swarm, ticket):
    given = DeployInput(spec=stack(1).to_message())
    call(swarm, "ApplyStack", ApplyStackRequest(name="shop", input=given, options={"ticket": ticket, "detach": True}))


def waiting(swarm):
    return [waiter.started_by for waiter in stored(swarm) if not waiter.absent]


def stored(swarm):
    return [waiter for queue in swarm.cluster.store.table(DeployQueue) for waiter in queue.waiters]


def disconnect(swarm, monkeypatch, ticket):
    with monkeypatch.context() as patch:
        patch.setattr(queues, "LEASE_SECONDS", 0.01)
        poll(swarm, ticket, action=RENEW)
    swarm.until(lambda: ticket not in waiting(swarm))


@pytest.fixture
def three_waiters(swarm, monkeypatch):
    monkeypatch.setattr(queues, "LEASE_SECONDS", 3600)
    monkeypatch.setattr(queues, "FAILOVER_LEASE_SECONDS", 3600)
    for ticket, waited in (("ann", 600), ("ben", 400), ("cy", 200)):
        poll(swarm, ticket, waited)


def change_leader(swarm):
    async def restart():
        swarm.queues.cancel()
        await asyncio.wait([swarm.queues])
        swarm.queues = asyncio.create_task(swarm.control.deploy_queues.run())
        await asyncio.sleep(0)

    swarm.run(restart())


def test_only_the_first_in_the_queue_is_accepted(swarm):
    assert poll(swarm, "ann").has_turn
    assert (poll(swarm, "ben").has_turn, poll(swarm, "ben").waits_for) == (False, "ann")
    assert poll(swarm, "cy", name="blog").has_turn, "other stacks do not wait"
    poll(swarm, "cy", name="blog", action=LEAVE)
    assert call(swarm, "GetStack", GetStackRequest(name="shop")).locked_by == "ann"
    for ticket in ("ben", ""):
        with pytest.raises(OutOfSequence, match="ann is deploying stack shop"):
            apply(swarm, ticket)
    apply(swarm, "ann")
    poll(swarm, "ann", action=RENEW)
    assert waiting(swarm) == ["ben"]
    poll(swarm, "ben", action=LEAVE)
    assert not list(swarm.cluster.store.table(DeployQueue))


def test_a_command_that_was_delayed_keeps_its_place(swarm):
    for ticket, waited in (("third", 20), ("first", 60), ("fourth", 0), ("second", 40)):
        poll(swarm, ticket, waited)
    assert waiting(swarm) == ["first", "second", "third", "fourth"]


def test_a_client_that_stops_polling_holds_nobody_up(swarm, monkeypatch):
    monkeypatch.setattr(queues, "LEASE_SECONDS", 0.3)
    poll(swarm, "dead")
    monkeypatch.undo()
    poll(swarm, "alive")
    swarm.until(lambda: waiting(swarm) == ["alive"])
    assert poll(swarm, "alive").has_turn


@pytest.mark.parametrize("has_new_leader", [False, True])
@pytest.mark.parametrize("overtaker", ["ben", ""], ids=["a waiting command", "a client without a ticket"])
def test_a_client_that_was_overtaken_fails(swarm, three_waiters, monkeypatch, overtaker, has_new_leader):
    for ticket in {"ann", "ben", "cy"} - {overtaker}:
        disconnect(swarm, monkeypatch, ticket)
    apply(swarm, overtaker)
    if has_new_leader:
        change_leader(swarm)
    for request in (poll, apply):
        with pytest.raises(FailedPrecondition, match="a later command took its turn for stack shop"):
            request(swarm, "ann")
    poll(swarm, "ann", action=LEAVE)
    assert "ann" not in [waiter.ticket for waiter in stored(swarm)]


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_client_that_returns_before_it_is_overtaken_has_its_place(swarm, three_waiters, monkeypatch, has_new_leader):
    disconnect(swarm, monkeypatch, "ben")
    apply(swarm, "ann")
    if has_new_leader:
        change_leader(swarm)
    poll(swarm, "cy", 200)
    # The poll had to wait for its connection, so its command seems to be the younger one.
    poll(swarm, "ben", 100)
    poll(swarm, "cy", 200)
    assert waiting(swarm) == ["ben", "cy"]


def test_absent_clients_are_forgotten_in_the_end_or_when_the_queue_is_full(swarm, three_waiters, monkeypatch):
    monkeypatch.setattr(queues, "MAX_WAITERS", 3)
    disconnect(swarm, monkeypatch, "ben")
    poll(swarm, "dan")
    assert [waiter.ticket for waiter in stored(swarm)] == ["ann", "cy", "dan"]
    with pytest.raises(ResourceExhausted):
        poll(swarm, "eve")
    monkeypatch.setattr(queues, "ABSENCE_SECONDS", 0.1)
    disconnect(swarm, monkeypatch, "cy")
    swarm.until(lambda: len(stored(swarm)) == 2)


def test_a_new_leader_keeps_the_order_and_skips_clients_that_do_not_find_it(swarm, monkeypatch):
    for ticket in ("ann", "ben", "cy"):
        poll(swarm, ticket)
    change_leader(swarm)
    assert poll(swarm, "cy", 10).waits_for == poll(swarm, "dan").waits_for == "ann"
    assert waiting(swarm) == ["ann", "ben", "cy", "dan"]
    monkeypatch.setattr(queues, "FAILOVER_LEASE_SECONDS", 0.3)
    change_leader(swarm)
    poll(swarm, "cy", 10)
    swarm.until(lambda: waiting(swarm) == ["cy"])


@pytest.mark.parametrize(("managers", "has_turn"), [(1, True), (2, False)])
def test_a_newly_elected_leader_waits_for_the_commands_that_began_meanwhile(swarm, managers, has_turn):
    if managers > 1:
        swarm.run(swarm.cluster.add_node("m2", role=NodeRole.NODE_ROLE_MANAGER))
    change_leader(swarm)
    assert poll(swarm, "ann").has_turn == has_turn


def test_only_who_may_change_the_stack_gets_a_place(swarm):
    request = QueueForStackRequest(name="shop", ticket="a")
    with pytest.raises(PermissionDenied):
        call(swarm, "QueueForStack", request, caller_of(Owner(user="nobody", serial="1")))
    assert not waiting(swarm)


@pytest.mark.slow
async def test_waiting_clients_deploy_in_order_and_a_cancelled_one_leaves(daemon, monkeypatch):
    # "first" polls only once, and the cancelled client must have left when its task ends.
    monkeypatch.setattr(queues, "LEASE_SECONDS", 3600)
    monkeypatch.setattr(queueing, "_LEAVE_TIMEOUT", 3600)
    await asyncio.to_thread(daemon.begin)
    await asyncio.to_thread(poll, daemon, "first", 60)

    async with connect(daemon.host) as session:
        deploys = []
        for version in range(6):
            options, reporter = Options(detach=True, resolve_image="never", source=str(version)), Reporter()
            reporter.began_at += 5 * version - 30
            deploys.append(asyncio.create_task(actions.deploy(session, stack(version), options, reporter)))
        await asyncio.to_thread(daemon.until, lambda: len(waiting(daemon)) == 7)
        deploys[2].cancel()
        await asyncio.wait([deploys.pop(2)])
        assert len(waiting(daemon)) == 6
        await asyncio.to_thread(poll, daemon, "first", action=LEAVE)
        await asyncio.gather(*deploys)
        revisions = await history(session, "shop")
    assert [each.revision.source for each in revisions] == ["5", "4", "3", "1", "0"]
