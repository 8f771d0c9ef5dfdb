"""What the leader asks of a node for a restore of single files, and which backup a restore takes."""

import copy

import pytest

from flota.manager.volumes.backups.finder import Finder
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument
from flota.v1.backups_pb2 import BackupStatus, ListBackupsResponse, RestoreFilesRequest, RestoreSnapshotFilesResponse
from flota.v1.objects_pb2 import VolumeHome
from tests.unit.manager.volumes.backups.swarm import in_virtual_time

OLD, NEW = "1970-01-01T00:00:10Z", "1970-01-01T00:00:20Z"


class Nodes:
    def __init__(self, swarm, *snapshots):
        swarm.jobs.nodes, self.snapshots, self.asked = self, snapshots, []

    async def ask(self, node_id, method, request, kind):
        if method.endswith("ListSnapshots"):
            return ListBackupsResponse(snapshots=self.snapshots)
        self.asked.append(request)
        return RestoreSnapshotFilesResponse()


@in_virtual_time
async def test_files_go_into_a_settled_volume_or_into_one_of_another_name(swarm):
    await swarm.holder("w1", "data", "taken")
    nodes = Nodes(swarm, {"id": "newest", "options": {"device": "/srv"}})

    async def restore(*paths, name=""):
        request = RestoreFilesRequest(location={"volume": "data"}, paths=paths, name=name)
        return await swarm.calls.RestoreFiles(request, None)

    for paths, name in (([], ""), (["../other"], ""), (["one"], "data")):
        with pytest.raises(InvalidArgument):
            await restore(*paths, name=name)
    with pytest.raises(AlreadyExists):
        await restore("one", name="taken")
    assert not (await restore("/docs/one")).kept
    await restore("one", name="new")
    home = VolumeHome(id="home", name="data", node_id=swarm.node("w1").id, restore={"active": True})
    await swarm.store.update(lambda tx: tx.create(home))
    with pytest.raises(FailedPrecondition, match="being moved or restored"):
        await restore("one")
    assert [(one.paths, one.in_place, one.name[:17], one.snapshot.options) for one in nodes.asked] == [
        (["docs/one"], True, "data.overwritten-", {}),
        (["one"], False, "new", {}),
    ]


@in_virtual_time
async def test_a_restore_takes_a_backup_of_the_former_swarm_only_by_its_id(swarm):
    await swarm.holder("w1", "data")
    own = {"id": "own", "time": {"seconds": 25}, "origin": NEW, "former_origins": [OLD]}
    Nodes(swarm, own, {"id": "former", "time": {"seconds": 30}, "origin": OLD})
    await swarm.store.update(lambda tx: tx.create(BackupStatus(id="s", target="nas", volume="data", last=own)))
    target = swarm.store.backup_targets.by_name("nas")
    for id, expected in (("", "own"), ("former", "former")):
        async with Finder(swarm.jobs).holding(swarm.node("w1"), target, "data", id, whole_set=False) as found:
            assert found["data"].id == expected


@in_virtual_time
async def test_the_former_swarm_is_recognized_before_the_first_backup_after_a_recovery(swarm):
    await swarm.holder("w1", "data")
    Nodes(swarm, *({"id": id, "time": {"seconds": at}, "origin": OLD} for id, at in (("restored", 15), ("later", 30))))
    target, cluster = swarm.store.backup_targets.by_name("nas"), copy.deepcopy(swarm.store.cluster)
    cluster.recovery.began_at.FromJsonString(NEW)
    cluster.recovery.volumes.add(snapshot_id="restored", done=True)
    for expected in ("later", "restored"):
        async with Finder(swarm.jobs).holding(swarm.node("w1"), target, "data", "", whole_set=False) as found:
            assert found["data"].id == expected
        if expected == "later":
            await swarm.put(cluster)
