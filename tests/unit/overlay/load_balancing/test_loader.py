"""The kernel operations that a change of one service causes in a node's tasks."""

import asyncio
from collections import Counter
from pathlib import Path
from random import Random

import pytest

from flota.overlay.load_balancing import loader
from flota.v1.dispatcher_pb2 import AssignmentChange, NetworkService
from tests.unit.overlay.inputs import Here, a_network, a_peer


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
