"""A transaction that exceeds a Raft entry, among three managers with real stores."""

import os
import sys
from pathlib import Path

import pytest

from flota.manager.raft.interface import RaftConfig
from flota.manager.store import Store
from flota.rpc.errors import Unavailable
from flota.v1.objects_pb2 import Cluster
from flota.v1.stack_pb2 import StoredRevision

sys.path.insert(0, str(Path(__file__).parent))
import machines as managers
from machines import Machines, eventually


async def test_parts_survive_snapshots_and_restarts_and_a_dead_leaders_parts_change_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(managers, "Register", Store)
    group = Machines(tmp_path, RaftConfig(snapshot_entries=5, keep_entries=2))
    revision = StoredRevision(id="r", stack="shop", content=os.urandom(8 << 20))
    try:
        everyone = await group.up(3)
        first = await group.leader()
        first.state.use(first.node)
        await first.state.update(lambda tx: tx.create(Cluster(id="c", feature_level=14)))

        class Dying:
            async def propose(self, data):
                if len(first.state.stack_batches) == 3:
                    await group.crash(first)
                return await first.node.propose(data)

        first.state.use(Dying())
        with pytest.raises(Unavailable):
            await first.state.update(lambda tx: tx.create(revision))

        second = await group.leader()
        second.state.use(second.node)
        await second.state.catch_up()
        assert (len(second.state.stack_revisions), len(second.state.stack_batches)) == (0, 3)
        await second.state.update(lambda tx: tx.create(revision))

        await group.start(first)
        [third] = (one for one in everyone if one not in (first, second))
        await group.crash(third)
        await group.start(third)
        await eventually(lambda: all(one.state.stack_revisions.get("r") for one in everyone))
        assert len({one.state.hasher()() for one in everyone}) == 1
        assert first.state.stack_revisions.get("r").content == revision.content
        assert len(first.state.stack_batches) == 3
    finally:
        await group.down()
