"""`flota upgrade` warns of a failover only where a leader would begin one during the wait for an unlock key."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from flota.cli.upgrade.failovers import warn_of_failovers
from flota.cli.upgrade.plan import Snapshot
from flota.v1.objects_pb2 import Node, VolumeHome
from flota.v1.volume_copies_pb2 import ListHomesResponse


@pytest.mark.parametrize(
    ("release", "autolock", "managers", "home", "warns"),
    [
        ("0.6.0", True, 3, "n2", True),
        # The leader is upgraded last, and a worker needs no key.
        ("0.6.0", True, 3, "n1", False),
        ("0.6.0", True, 3, "n4", False),
        # Other releases wait.
        ("0.5.0", True, 3, "n2", False),
        ("0.7.0", True, 3, "n2", False),
        # No manager is locked, or none leads meanwhile.
        ("0.6.0", False, 3, "n2", False),
        ("0.6.0", True, 2, "n2", False),
    ],
)
async def test_a_volume_on_a_locked_follower_is_named(capsys, release, autolock, managers, home, warns):
    nodes = [
        Node(
            id=f"n{number}",
            description={"hostname": f"n{number}", "engine": {"version": release}},
            manager_status={"raft_id": number, "leader": number == 1} if number <= managers else None,
        )
        for number in range(1, 5)
    ]
    homes = [VolumeHome(name="data", node_id=home, copies=[{"node_id": "n3"}]), VolumeHome(name="plain", node_id=home)]
    copies = SimpleNamespace(ListHomes=AsyncMock(return_value=ListHomesResponse(homes=homes)))
    await warn_of_failovers(SimpleNamespace(volume_copies=copies), Snapshot(nodes, autolock=autolock), nodes)
    commands = [line.rpartition(": ")[2] for line in capsys.readouterr().err.splitlines()]
    assert commands == ["flota volume move data n1"] * warns
