"""The kernel operations that a change of one service causes in a node's tasks."""

import asyncio
from collections import Counter
from pathlib import Path
from random import Random
from unittest.mock import Mock

import pytest

from flota.overlay.load_balancing import loader
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkService
from tests.unit.overlay.inputs import Here, a_network, a_peer
from tests.unit.worker.node import virtual


async def operations_of_a_stopping_task(size, monkeypatch):
    """Each of `size` services has a local task, and only the first task has ever called a service."""
    counts = Counter()

    class Connection:
        def __init__(self):
            self.has_called = not counts["sockets"]
            counts["sockets"] += 1

        def commit(self, messages):
            counts.update(transactions=1, messages=len(messages))

        def lacks(self, request):
            counts["lookups"] += 1
            return not self.has_called

    class Threads:
        async def inside(self, namespace, function):
            counts["thread calls"] += 1
            return function()

        quickly_inside = inside

    monkeypatch.setattr(loader.nf_tables, "Connection", Connection)
    monkeypatch.setattr(loader.conntrack, "sweep", lambda is_stale: counts.update(dumps=1) or set())
    here, balancer = Here(a_network("app")), loader.Balancer(Path(), Threads(), Random(1))
    names = [str(number) for number in range(size)]
    for name in names:
        here.told(NetworkService(network_id="app", service_id=name, virtual_ip=f"10.0.0.{name}"))
        for node in (1, 2):
            peer = a_peer("app", f"{name}.{node}", node, f"10.0.{node}.{name}/16")
            peer.service_id = name
            here.told(peer)

    def wanted():
        return here.wanted.balances(["app"])["app"][0], here.wanted.paths(["app"])

    for name in names:
        await balancer.add(name, *wanted())
    counts.clear()
    withdrawal = AssignmentChange(peer=peer)
    withdrawal.peer.ready = False
    for change in (withdrawal, AssignmentChange(action=AssignmentChange.ACTION_REMOVE, peer=peer)):
        assert not counts["dumps"], "a stopping task finishes its connections"
        here.model.apply([change], complete=False)
        assert not await balancer.update({name: wanted() for name in names if not balancer.is_current(name, *wanted())})
    assert all(balancer.is_current(name, *wanted()) for name in names)
    return counts


@pytest.mark.parametrize("size", [10, 120])
def test_each_task_replaces_one_rule_and_only_callers_list_their_flows(size, monkeypatch):
    counts = asyncio.run(operations_of_a_stopping_task(size, monkeypatch))
    assert counts == {"dumps": 1, "thread calls": 3, "transactions": size, "messages": 2 * size, "lookups": size}


VIP, BOTH = "10.0.0.2", ("10.0.1.5", "10.0.1.6")


def state(*backends):
    return {VIP: backends}, {VIP: frozenset(backends)}


@pytest.fixture
def kernel(monkeypatch):
    kernel = Mock(**{"lacks.return_value": False, "sweep.return_value": set()})
    monkeypatch.setattr(loader.nf_tables, "Connection", lambda: kernel)
    monkeypatch.setattr(loader.conntrack, "sweep", kernel.sweep)
    return kernel


async def balancer_with_task():
    """Each call on a thread takes a second."""

    async def inside(namespace, function):
        await asyncio.sleep(1)
        return function()

    balancer = loader.Balancer(Path(), Mock(inside=inside, quickly_inside=inside), Random(1))
    await balancer.add("t", *state(*BOTH))
    return balancer


@virtual
async def test_a_detached_task_needs_no_update(kernel):
    balancer, (backends, paths) = await balancer_with_task(), state(BOTH[0])
    balancer.forget("t")
    assert await balancer.update({"t": (backends, paths)}) == {}
    assert await balancer.withdraw({"t": backends})
    assert all((balancer.is_checked("t"), balancer.may_wait("t", backends), balancer.is_current("t", backends, paths)))


@pytest.mark.parametrize("step", ["commit", "sweep"])
@virtual
async def test_a_failed_update_is_reported_and_stays_due(kernel, step):
    balancer, wanted = await balancer_with_task(), state(BOTH[0])
    error = getattr(kernel, step).side_effect = OSError("busy")
    assert await balancer.update({"t": wanted}) == {"t": error}
    assert not balancer.is_current("t", *wanted)


@pytest.mark.parametrize(
    "check",
    [lambda balancer: balancer.may_wait("t", {VIP: BOTH}), lambda balancer: balancer.is_current("t", *state(*BOTH))],
    ids=["may wait", "is current"],
)
@virtual
async def test_rules_are_trusted_only_once_they_are_checked_and_not_while_they_change(kernel, check):
    balancer = await balancer_with_task()
    assert (balancer.is_checked("t"), check(balancer), balancer.is_checked("t")) == (False, True, True)
    withdrawal = asyncio.create_task(balancer.withdraw({"t": {VIP: BOTH[:1]}}))
    await asyncio.sleep(0.5)
    assert not check(balancer)
    assert await withdrawal
    assert balancer.is_current("t", {VIP: BOTH[:1]}, state(*BOTH)[1])
    assert not balancer.may_wait("t", {VIP: BOTH[1:]})
