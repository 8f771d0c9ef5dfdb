"""The network test of `flota node add`, with the leader's real checks, when a node is late for the trial networks."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from flota.admin.provisioning import network_test
from flota.manager.nodecalls import NetworkCheckCalls, checks
from flota.manager.store import LocalProposer, Store
from flota.rpc.errors import Unavailable
from flota.v1.checks_pb2 import CheckNetworksRequest, HoldTrialResponse, NetworkReport
from flota.v1.control_pb2 import GetClusterResponse, ListNodesResponse
from flota.v1.objects_pb2 import Node
from tests.unit.worker.node import virtual

SLOW, UNREACHABLE = TimeoutError(), Unavailable("it does not answer")


class Nodes:
    """Fake nodes on which every probe succeeds. `problems` lists, per node, the errors of its first trial calls."""

    def __init__(self, problems: dict[str, list[Exception]]) -> None:
        self._problems = {name: list(some) for name, some in problems.items()}

    async def ask(self, node_id, method, request, kind):
        return kind()

    async def call(self, node_id, method, requests):
        if method.endswith("/CheckNetworks"):
            report = NetworkReport(trials=CheckNetworksRequest.FromString(await anext(requests)).trials)
            for trial in report.trials:
                trial.passes = trial.mtu
            yield report.SerializeToString()
        elif not self._problems.get(node_id):
            yield HoldTrialResponse(networks=[{"network_id": "trialplain", "mtu": 1450}]).SerializeToString()
        elif (problem := self._problems[node_id].pop()) is SLOW:
            await asyncio.Event().wait()
        else:
            raise problem


@pytest.mark.parametrize(
    ("names", "problems", "late", "advice"),
    [
        ("m1 new", {"new": [SLOW]}, "", ""),
        ("m1 new", {"new": [SLOW, SLOW]}, "new", "check the load"),
        ("m1 new", {"new": [UNREACHABLE, UNREACHABLE]}, "new", "check the load"),
        ("m1 new", {"m1": [SLOW, SLOW]}, "m1", "check the load"),
        ("m1 w1 new", {"w1": [SLOW, SLOW]}, "", "check the load"),
    ],
)
async def test_an_added_node_that_was_not_tested_fails_the_command(names, problems, late, advice, monkeypatch, capsys):
    monkeypatch.setattr(checks, "_HOLD_LIMIT", 0.01)
    monkeypatch.setattr(network_test, "_PAUSE", 0)
    store, warnings = Store(), []
    LocalProposer(store)
    for number, name in enumerate(names.split(), 1):
        node = Node(id=name, description={"hostname": name, "data_path_address": f"10.0.0.{number}"})
        await store.update(lambda tx, node=node: tx.create(node))
    leader = NetworkCheckCalls(store, Nodes(problems))
    session = SimpleNamespace(
        typed_errors=nullcontext,
        warn=warnings.append,
        checks=SimpleNamespace(CheckNetworks=lambda request: leader.CheckNetworks(request, None)),
        control=SimpleNamespace(
            GetCluster=lambda _: asyncio.sleep(0, GetClusterResponse()),
            ListNodes=lambda _: asyncio.sleep(0, ListNodesResponse(nodes=list(store.nodes))),
        ),
    )
    failures, closed = await network_test.check_network(session, ["new"])
    assert not closed
    assert [f"not tested, because {late} did not answer in time" in one for one in failures] == [True] * bool(late)
    assert [advice in one for one in warnings] == [True] * bool(advice)
    assert ("nodes works" in capsys.readouterr().out) == (not advice)


@pytest.mark.parametrize(("delay", "expected"), [(0.01, [0, 0, 0]), (2.01, [2, 2, 4])])
@virtual
async def test_a_check_expects_the_round_trip_of_its_farthest_node(delay, expected):
    store, asked = Store(), {}
    LocalProposer(store)
    for name in ("m1", "near", "far"):
        await store.update(lambda tx, name=name: tx.create(Node(id=name)))

    class Distant(Nodes):
        async def ask(self, node_id, method, request, kind):
            return await asyncio.sleep(delay if node_id == "far" else 0, kind())

        async def call(self, node_id, method, requests):
            if method.endswith("/CheckNetworks"):
                asked[node_id] = CheckNetworksRequest.FromString(await anext(requests)).round_trip_seconds
            yield b""

    assert [
        report async for report in NetworkCheckCalls(store, Distant({})).CheckNetworks(CheckNetworksRequest(), None)
    ]
    assert [asked[name] for name in ("m1", "near", "far")] == expected
