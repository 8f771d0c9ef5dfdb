"""The dashboard's rows for volumes: homes, copies, moves and backups."""

from flota.dashboard.state.cluster import Watched
from flota.dashboard.state.polled_state import Storage
from flota.dashboard.volumes.volume_recovery import is_same_or_later
from flota.dashboard.volumes.volumes import volume_rows
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.objects_pb2 import Node, VolumeHome, VolumeMove
from flota.v1.problems_pb2 import Problem
from flota.v1.types_pb2 import NodeState


def watched(volumes: dict[str, list[str]], storage: Storage) -> Watched:
    cluster = Watched(None)
    cluster.storage = storage
    for host, names in volumes.items():
        description = {"hostname": host, "volumes": [{"name": name} for name in names]}
        cluster.tables.put("node", Node(id=host, description=description, status={"state": NodeState.NODE_STATE_READY}))
    return cluster


def home(name: str, host: str, **fields: object) -> VolumeHome:
    return VolumeHome(name=name, node_id=host, hostname=host, **fields)


def test_a_volume_has_one_row_with_its_copies_move_and_backups() -> None:
    copies = [{"node_id": "w2", "hostname": "w2", "taken_at": {"seconds": 100}}]
    move = VolumeMove(phase=VolumeMove.PHASE_COPYING, source_id="w1", target_id="w2")
    homes = [home("db", "w1", copies=copies), home("files", "w1", move=move), home("lost", "w9", copies=copies)]
    storage = Storage(homes, [BackupStatus(volume="db", target="nas", error="no room")])
    nodes = {"w1": ["db", "files"], "w2": ["db", "db.copy", "files.copy", "lost.copy"]}
    rows = volume_rows(watched(nodes, storage))
    assert [(row.name, row.node, row.words, row.copies, [one.words for one in row.backups]) for row in rows] == [
        ("db", "w1", "ready", [("w2", 100)], ["failed"]),
        ("db", "w2", "not the home", [], []),
        ("files", "w1", "moving to w2", [], []),
        ("lost", "w9", "node removed", [("w2", 100)], []),
    ]
    assert [row.name for row in rows if row.can_promote] == ["lost"]
    assert "flota volume promote lost" in rows[-1].note


def test_volumes_and_backups_have_the_colour_of_their_problems() -> None:
    statuses = [BackupStatus(id=f"id-{target}", volume="db", target=target) for target in ("nas", "s3")]
    cluster = watched({"w1": ["db", "files"]}, Storage([], statuses))
    cluster.problems = [
        Problem(id="backup/id-s3", topic="backup", kind="volume", name="db", severity="SEVERITY_CRITICAL")
    ]
    db, files = volume_rows(cluster)
    assert (db.tone, db.words, files.tone) == ("bad", "ready, 1 problem", "ok")
    assert [backup.tone for backup in db.backups] == ["off", "bad"]


def test_a_promotion_accepts_a_later_sync_cycle_of_the_copy_that_was_shown() -> None:
    results = ("db w1 1 9", "db w1 1 10", "db w1 1 8", "db w2 1 9", "db w1 2 9")
    assert [result for result in results if is_same_or_later(result, "db w1 1 9")] == ["db w1 1 9", "db w1 1 10"]
