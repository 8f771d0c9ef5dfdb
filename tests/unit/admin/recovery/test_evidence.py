"""Which data a recovery chooses when the swarm's state, the backups and the surviving nodes differ."""

import io

import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from flota.admin.recovery.backup_selection import choose_sources, untested
from flota.admin.recovery.catalog import Catalog
from flota.admin.recovery.decisions import ask, displaced
from flota.admin.recovery.evidence import failed_tests, missed_backups, plan_recovery
from flota.admin.recovery.inventory import State
from flota.admin.recovery.plan import possible_survivors
from flota.admin.recovery.run import why_outdated
from flota.base.wall_time import wall_time
from flota.specs.syntax.mounts import parse_mount
from flota.terminal.failures import BadFlag
from flota.v1.backups_pb2 import BackupSnapshot, BackupStatus
from flota.v1.objects_pb2 import Cluster, Node, Service, VolumeHome
from flota.v1.recovery_pb2 import LostVolume

CREATED, STATE_AT = 5, 100


class Loss:
    """A swarm whose service `db` had its volumes on m1 when the state was backed up."""

    def __init__(self, *names):
        db = Service(id="db", spec={"annotations": {"name": "db"}, "replicated": {"replicas": 1}})
        db.spec.task.container.mounts.extend(parse_mount(f"source={one},target=/x") for one in names)
        lineage = {"created_at": {"seconds": CREATED}, "epoch": 1, "generation": 1}
        names = [one.replace("{{.Task.Slot}}", "1") for one in names]
        homes = [VolumeHome(name=one, node_id="m1", epoch=1, lineage=lineage) for one in names]
        self.state, self.catalog = State(Cluster(), {}, {"db": db}, [], homes, [], [], {}), Catalog(nodes=[])

    def back_up(self, id, at, volume="data", target="nas", created=CREATED, **fields):
        origin = Timestamp(seconds=created).ToJsonString()
        made = BackupSnapshot(
            id=id, time={"seconds": at}, origin=origin, epoch=1, generation=at, size_bytes=9, **fields
        )
        self.catalog.add(target, volume, [made], "")

    def survive(self, hostname, name, generation, epoch=1, created=CREATED):
        volume = {"name": name, "is_copy": name.endswith(".copy"), "created_at": {"seconds": created}}
        volume |= {"epoch": epoch, "generation": generation}
        self.catalog.nodes.append(Node(id=hostname, description={"hostname": hostname, "volumes": [volume]}))

    def plan(self, drill=False, **asked):
        asked = {name: [word] for name, word in asked.items()}
        return plan_recovery(self.state, Timestamp(seconds=STATE_AT), self.catalog, asked, drill)

    def sources(self, **options):
        return [one.snapshot_id or one.holder_id or one.problem for one in self.plan(**options).volumes]


@pytest.fixture
def loss():
    loss = Loss("data")
    loss.back_up("a", 10)
    return loss


@pytest.mark.parametrize("fields", [{}, {"users": {"services": ["db"]}}], ids=["0.3.0", "with services"])
def test_a_volume_that_may_have_been_abandoned_needs_a_decision(loss, fields):
    loss.back_up("b", 110, "data2", **fields)
    problem, other = loss.sources()
    assert "data2" in problem
    assert (problem.partition(": decide with ")[2], other) == ("--volume data=a", "b")
    assert loss.sources(data="a") == ["a", "b"]


def test_a_later_volume_backup_reveals_outdated_mounts_in_the_swarm_state(loss):
    loss.back_up("b", 110, "spare", users={})
    assert loss.sources() == ["a", "b"]
    loss.back_up("c", 120, "spare", users={"services": ["new"]})
    assert loss.sources()[0] == "a"
    assert "service new later mounted volume spare" in loss.sources()[1]
    loss.back_up("d", 130, users={})
    assert "service db later did not mount it" in loss.sources()[0]


def test_the_volume_of_an_added_slot_is_no_conflict():
    loss = Loss("data-{{.Task.Slot}}")
    loss.back_up("a", 10, "data-1")
    loss.back_up("b", 110, "data-2", users={"services": ["db"]})
    assert loss.sources() == ["a", "b"]


def test_data_discarded_by_an_in_place_restore_is_not_chosen_automatically(loss):
    loss.back_up("bad", 20)
    loss.state.statuses.append(BackupStatus(target="nas", volume="data", last={"time": {"seconds": 20}}))
    [home] = loss.state.homes
    home.epoch = 2
    home.restore.swaps.add(name="data", restored="data.restored-a", kept="data.replaced-19700101-000030-abcd")
    assert loss.sources() == ["a"]
    loss.back_up("meanwhile", 35, target="offsite")
    last = {"time": {"seconds": 35}}
    loss.state.statuses.append(BackupStatus(target="offsite", volume="data", last=last, unsaved_restore="abcd"))
    assert loss.sources() == ["a"]
    loss.survive("w1", "data.copy", 25)
    assert "given up: decide with --volume data=copy or --volume data=a" in loss.sources()[0]
    loss.back_up("after", 40)
    assert loss.sources() == ["after"]
    home.restore.active = True
    assert "was being restored" in loss.sources()[0]


def test_a_backup_of_a_removed_volume_with_the_same_name_needs_a_decision(loss):
    loss.state.homes[0].lineage.created_at.seconds = 50
    assert "its data was replaced" in loss.sources()[0]
    earlier = {"volume": {"name": "data"}, "node_id": "m1", "done": True, "snapshot_id": "a"}
    loss.state.cluster.recovery.volumes.add(**earlier)
    assert loss.sources() == ["a"]


def test_a_missing_backup_needs_a_decision_unless_its_target_is_lost(loss):
    loss.state.statuses.append(BackupStatus(target="first", volume="data", last={"time": {"seconds": 20}}))
    assert "is missing" in loss.sources()[0]
    loss.catalog.lost_targets["first"] = "no route"
    assert loss.sources() == ["a"]


def test_a_lost_target_may_have_newer_backups_of_what_the_user_has_not_chosen(loss):
    def missed(is_state_chosen=False, **options):
        return missed_backups(loss.state, loss.plan(**options), loss.catalog, is_state_chosen)

    loss.state.statuses.append(BackupStatus(target="first", volume="data", last={"id": "b", "time": {"seconds": 5}}))
    loss.catalog.lost_targets["unused"] = "no route"
    assert missed() == {}
    loss.catalog.lost_targets["first"] = "no route"
    assert missed()["first"].startswith("backup b ")
    assert missed(data="a") == missed(drill=True) == {}
    loss.state.statuses.append(BackupStatus(target="first"))
    assert missed(data="a") == {"first": "a backup of the swarm"}
    assert missed(is_state_chosen=True, data="a") == {}


def test_a_continued_recovery_does_not_fall_back_to_an_older_backup(loss):
    loss.state.statuses.append(BackupStatus(target="first", volume="data"))
    readable = Catalog(backups=dict(loss.catalog.backups), lost_targets={"first": "no route"})
    accepted = plan_recovery(loss.state, Timestamp(seconds=STATE_AT), readable, {})
    loss.back_up("b", 20, target="first")
    for plan in (accepted, interrupted := loss.plan()):
        choose_sources(plan, readable, {})
    assert accepted.volumes[0].snapshot_id == "a"
    assert interrupted.volumes[0].problem.endswith("(target first: no route): decide with --volume data=a")


@pytest.mark.parametrize(
    ("survivor", "expected"),
    [
        (("data.copy", 9), "a"),
        (("data.copy", 10), "w1"),
        (("data", 10), "w1"),
        (("data.copy", 99, 1, CREATED - 1), "a"),
        (("data.copy", 9, 2), "--volume data=copy or --volume data=a"),
        (("data.copy", 1, 1, 200), "--volume data=copy or --volume data=a"),
        (("data", 9), "--volume data=keep or --volume data=replace"),
        (("data", 99, 1, 200), "--volume data=keep or --volume data=replace"),
    ],
)
def test_surviving_data_is_used_only_if_it_is_known_to_be_newer(loss, survivor, expected):
    loss.survive("w1", *survivor)
    assert loss.sources()[0].rpartition("decide with ")[2] == expected


def test_joining_nodes_change_automatic_choices_but_not_explicit_ones(loss):
    plans = [loss.plan(), loss.plan(data="copy"), loss.plan(data="a")]
    loss.survive("w1", "data.copy", 12)
    loss.survive("w2", "data.copy", 11)
    for plan in plans:
        choose_sources(plan, loss.catalog, {})
    assert [one.volumes[0].holder_id for one in plans] == ["w1", "w1", ""]


def test_a_copy_is_not_combined_with_a_backup_of_its_set():
    loss = Loss("data", "wal")
    loss.back_up("d", 10, set_id="1", other_volumes=["wal"])
    loss.back_up("w", 10, "wal", set_id="1", other_volumes=["data"])
    loss.survive("w1", "data.copy", 11)
    assert not any(one.source for one in loss.plan().volumes)
    assert loss.sources(wal="w") == ["d", "w"]
    loss.survive("w1", "wal.copy", 11)
    assert loss.sources() == ["w1", "w1"]


def test_a_drill_uses_only_backups(loss):
    loss.survive("w1", "data.copy", 11)
    assert loss.sources(drill=True) == ["a"]
    with pytest.raises(BadFlag, match="a drill tests only backups"):
        loss.plan(drill=True, data="copy")
    with pytest.raises(BadFlag, match="would test no backup"):
        loss.plan(drill=True, data="keep")


def test_a_drill_may_keep_a_volume_and_lists_it_as_not_tested():
    loss = Loss("big", "data")
    for name in ("data", "big"):
        loss.back_up(name, 10, name)
        assert [one.volume.name for one in untested(loss.plan(drill=True, big="keep"))] == ["big"]
    with pytest.raises(BadFlag, match="would test no backup"):
        loss.plan(drill=True, big="keep", data="empty")


def test_the_plan_warns_of_a_backup_that_has_failed_its_restore_test(loss):
    loss.back_up("b", 20)
    results = [{"backup_id": "a"}, {"backup_id": "b", "commands": ["count"], "failed": True}, {"backup_id": "b"}]
    loss.state.statuses.append(BackupStatus(volume="data", test_results=results))
    assert list(failed_tests(loss.state, loss.plan(), loss.catalog)) == [
        "backup b of volume data has failed its restore test: --volume data=a takes the last that passed"
    ]
    loss.back_up("c", 30)
    [warning] = failed_tests(loss.state, loss.plan(), loss.catalog)
    assert warning.startswith("backup c of volume data is untested, and the earlier b has failed")
    assert not list(failed_tests(loss.state, loss.plan(data="a"), loss.catalog))


def test_a_drill_is_not_continued_with_outdated_restores(loss):
    drill, now = loss.plan(drill=True), int(wall_time())
    drill.volumes[0].done, drill.began_at.seconds = True, now - 2 * 86400
    assert "more than a day" in why_outdated(drill, loss.catalog)
    drill.began_at.seconds = now - 60
    assert why_outdated(drill, loss.catalog) == ""
    loss.back_up("b", now)
    assert "newer backup" in why_outdated(drill, loss.catalog)


@pytest.mark.parametrize(("typed", "sources"), [("\n", []), ("wrong\ncopy\n", [LostVolume.SOURCE_COPY])])
def test_the_user_is_asked_until_the_answer_is_valid_or_empty(loss, monkeypatch, typed, sources):
    loss.survive("w1", "data.copy", 9, 2)
    monkeypatch.setattr("sys.stdin", io.StringIO(typed))
    plan = loss.plan()
    assert [one.source for one in ask(plan.volumes[0], plan, loss.catalog).values()] == sources


def test_the_plan_lists_volumes_and_copies_that_may_survive_on_returning_nodes(loss):
    loss.state.nodes = {one: Node(id=one, description={"hostname": one}) for one in ("m1", "w1")}
    loss.state.homes[0].copies.add(node_id="w1", taken_at={"seconds": int(wall_time()) - 3 * 3600})
    [volume] = loss.plan().volumes
    assert possible_survivors(volume, loss.state, {"m1": "m1"}) == ["the volume on m1"]
    assert possible_survivors(volume, loss.state, {"m1": "m2", "w1": "w1"}) == [
        "its copy on w1, synced 3 hours ago or later"
    ]


def test_a_different_volume_with_the_same_name_on_another_node_causes_a_warning(loss):
    loss.survive("w1", "data", 12)
    loss.survive("w2", "data", 1, created=200)
    loss.survive("w3", "data.copy", 11)
    [warning] = displaced(loss.plan(), loss.catalog)
    assert warning.startswith("w2 has another volume data")


def test_the_suggested_volume_flag_names_the_node_if_several_nodes_had_the_volume():
    loss = Loss("data")
    loss.state.nodes = {one: Node(id=one, description={"hostname": one}) for one in ("m1", "w1")}
    loss.state.homes.append(VolumeHome(name="data", node_id="w1"))
    assert [one.rpartition(" ")[2] for one in loss.sources()] == ["data@m1=empty", "data@w1=empty"]


@pytest.mark.parametrize(
    ("state_knows", "made_at", "expected"),
    [(CREATED, 140, "new"), (150, 170, "new"), (CREATED, 170, "--volume data=new or --volume data=old")],
    ids=["before the recovery", "after it", "after it, and the state is the former swarm's"],
)
def test_a_backup_of_the_former_swarm_is_not_taken_for_the_newest(state_knows, made_at, expected):
    loss = Loss("data")
    loss.state.homes[0].lineage.created_at.seconds = state_knows
    loss.back_up("old", made_at)
    loss.back_up("new", 160, created=150, former_origins=[Timestamp(seconds=CREATED).ToJsonString()])
    [volume] = loss.plan().volumes
    assert (volume.snapshot_id or volume.problem).endswith(expected)
    assert volume.taken_at.seconds == (160 if volume.snapshot_id else 0)


def test_a_copy_is_not_chosen_while_a_backup_that_may_be_newer_is_unreadable(loss):
    loss.survive("w1", "data.copy", 20)
    assert loss.sources() == ["w1"]
    loss.catalog.errors["data"] = "backup b cannot be read"
    assert loss.sources()[0].endswith("(backup b cannot be read): decide with --volume data=copy or --volume data=a")
