"""`doctor` shows the round trips to the leader and to the managers, unless they are near."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flota.admin.doctor import network_checks, problems
from flota.v1.containers_pb2 import ListBridgesResponse, ListContainersResponse
from flota.v1.control_pb2 import ListNodesResponse
from flota.v1.local_pb2 import AgentStatusResponse


def stub(**responses):
    return SimpleNamespace(**{method: AsyncMock(return_value=response) for method, response in responses.items()})


@pytest.mark.parametrize(
    ("milliseconds", "expected"),
    [(0, []), (300, ["a round trip to the leader takes 300 ms", "a round trip to m2 takes 300 ms"])],
)
async def test_only_long_round_trips_are_shown(monkeypatch, milliseconds, expected):
    far = {"description": {"hostname": "m2"}, "manager_status": {"round_trip_ms": milliseconds}}
    session = SimpleNamespace(
        agent=stub(Status=AgentStatusResponse(round_trip_ms=milliseconds)),
        containers=stub(ListBridges=ListBridgesResponse(), ListContainers=ListContainersResponse()),
        control=stub(ListNodes=ListNodesResponse(nodes=[far])),
    )
    monkeypatch.setattr(problems, "list_problems", AsyncMock(return_value=[]))
    found = [*await network_checks.local_networks(session), *await problems.swarm_problems(session)]
    assert [finding.what for finding in found if "round trip" in finding.what] == expected
    assert {finding.verdict for finding in found} == {"ok"}
