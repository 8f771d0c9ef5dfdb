"""Which backup `flota recover` chooses for a volume, and which node replaces which."""

from unittest.mock import AsyncMock, MagicMock

import pytest

from flota.admin.recovery import run
from flota.admin.recovery.backup_selection import choose_sources
from flota.admin.recovery.catalog import Catalog
from flota.admin.recovery.plan import obstacles
from flota.admin.recovery.steps import node_mapping, planned_mapping, restore_volumes
from flota.admin.recovery.target_contents import Contents
from flota.specs.access.ownership import STACK
from flota.terminal.failures import BadFlag
from flota.v1.backups_pb2 import BackupSnapshot
from flota.v1.control_pb2 import ListNodesResponse
from flota.v1.objects_pb2 import Node, NodeDescription, Service
from flota.v1.recovery_pb2 import LostVolume, Recovery

GB = 1 << 30


def backup(id, at, **fields):
    return BackupSnapshot(id=id, time={"seconds": at}, **{"cluster_id": "ours", "size_bytes": GB} | fields)


def pair(at):
    """Return a backup set of the volumes `data` and `wal`."""
    return (
        backup(f"d{at}", at, set_id=str(at), other_volumes=["wal"]),
        backup(f"w{at}", at, set_id=str(at), other_volumes=["data"]),
    )


def chosen(backups, asked=None, errors=None, **fields):
    """Return, for each volume, the ID of the chosen backup or the problem."""
    recovery, catalog = Recovery(), Catalog(errors=errors or {})
    for name, snapshots in backups.items():
        recovery.volumes.add(volume={"name": name}, service_ids=["db"], **fields)
        catalog.add("nas", name, snapshots, "ours")
    choose_sources(recovery, catalog, asked or {})
    return [one.snapshot_id or one.problem or LostVolume.Source.Name(one.source) for one in recovery.volumes]


def test_the_newest_backup_of_this_swarm_is_chosen():
    assert chosen({"data": [backup("a", 1), backup("b", 2), backup("c", 3, cluster_id="theirs")]}) == ["b"]


def test_the_newest_state_is_chosen_after_a_clock_was_set_back():
    assert chosen({"data": [backup("new", 1, generation=2), backup("old", 2, generation=1)]}) == ["new"]


@pytest.mark.parametrize(
    ("branched_at", "is_forked"), [pytest.param(3, True, id="restored"), pytest.param(5, False, id="restarted")]
)
def test_the_user_decides_only_between_forked_backups(branched_at, is_forked):
    before = backup("a", 1, history={"branches": [{"id": 1, "count": 5}]})
    after = backup("b", 2, history={"branches": [{"id": 1, "count": branched_at}, {"id": 2, "count": 9}]})
    [result] = chosen({"data": [before, after]})
    assert result.rpartition("decide with ")[2] == ("--volume data=a or --volume data=b" if is_forked else "b")
    assert chosen({"data": [before, after]}, {"data": ["a"]}) == ["a"]


def test_an_incomplete_backup_set_is_skipped():
    (d1, w1), (d2, _) = pair(1), pair(2)
    assert chosen({"data": [d1, d2], "wal": [w1]}) == ["d1", "w1"]


def test_a_choice_for_one_volume_applies_to_its_set():
    (d1, w1), (d2, w2) = pair(1), pair(2)
    assert chosen({"data": [d1, d2], "wal": [w1, w2]}, {"wal": ["w1"]}) == ["d1", "w1"]


def test_volumes_of_a_set_are_not_restored_from_different_times():
    d1, w1 = pair(1)
    assert "taken with wal" in chosen({"data": [d1], "wal": [w1, backup("w2", 2)]})[0]
    assert "taken with wal" in chosen({"data": [d1], "wal": [w1]}, {"wal": ["empty"]})[0]


@pytest.mark.parametrize(
    ("backups", "more", "problem"),
    [
        ([], {}, "it has no backup: decide with --volume data=empty"),
        ([backup("a", 1), backup("b", 2, size_bytes=0)], {}, "is far smaller than a "),
        ([backup("a", 1, origin="old"), backup("b", 2, size_bytes=9), backup("c", 3, size_bytes=9)], {}, "than a "),
        ([backup("a", 1)], {"last_backup_at": {"seconds": 2}}, "is missing or incomplete"),
        ([backup("a", 1)], {"errors": {"data": "no route"}}, "cannot be read (no route)"),
        ([pair(1)[0]], {}, "the rest of the set"),
    ],
)
def test_the_user_decides_if_the_newest_backup_may_have_less_data(backups, more, problem):
    assert problem in chosen({"data": backups}, **more)[0]
    word = backups[0].id if backups else "empty"
    assert chosen({"data": backups}, {"data": [word]}, **more) == [word if backups else "SOURCE_EMPTY"]


@pytest.mark.parametrize("asked", [{"other": ["empty"]}, {"data": ["c"]}, {"data": ["a"]}])
def test_an_unknown_volume_or_an_ambiguous_backup_is_refused(asked):
    with pytest.raises(BadFlag):
        chosen({"data": [backup("a1", 1), backup("a2", 2)]}, asked)


def test_each_node_of_a_global_service_gets_its_own_backup():
    recovery, catalog = Recovery(), Catalog()
    for name in ("w1", "w2"):
        recovery.nodes.add(id=name, hostname=name)
        recovery.volumes.add(volume={"name": "data"}, lost_node_id=name, per_node=True)
    catalog.add("nas", "data", [backup("a", 1, node="w1"), backup("b", 2, node="w2")], "ours")
    choose_sources(recovery, catalog, {})
    assert [one.snapshot_id for one in recovery.volumes] == ["a", "b"]
    choose_sources(recovery, catalog, {"data": ["empty"], "data@w2": ["empty"]})
    assert [one.snapshot_id for one in recovery.volumes] == ["a", ""]


@pytest.mark.parametrize(
    ("hostname", "backups"),
    [("w5", [backup("b", 1, node="w1")]), ("w1", [backup("a", 1, node="w1"), backup("b", 2, node="w5")])],
)
def test_the_user_decides_if_a_nodes_newest_backup_may_have_another_hostname(hostname, backups):
    recovery, catalog = Recovery(nodes=[{"id": "n", "hostname": hostname}]), Catalog()
    volume = recovery.volumes.add(volume={"name": "data"}, lost_node_id="n", per_node=True)
    catalog.add("nas", "data", backups, "ours")
    choose_sources(recovery, catalog, {})
    assert volume.problem.startswith("backup b ")
    assert volume.problem.endswith(f"--volume data@{hostname}=ID")
    choose_sources(recovery, catalog, {f"data@{hostname}": ["b"]})
    assert volume.snapshot_id == "b"


def test_the_plan_warns_of_a_compose_file_that_names_a_renamed_node():
    service = Service(spec={"annotations": {"name": "shop_db", "labels": {STACK: "shop"}}})
    service.spec.task.placement.constraints.append("node.hostname==w1")
    plan, own = MagicMock(recovery=Recovery()), NodeDescription(hostname="m1")
    plan.state.services, plan.state.nodes = {"db": service}, {"n": Node(description={"hostname": "w1"})}
    assert list(obstacles(plan, {"n": "w1"}, own)) == []
    [warning] = obstacles(plan, {"n": "w5"}, own)
    assert "change it to w5 in the Compose file of stack shop" in warning


def test_nodes_are_mapped_by_flag_then_by_hostname():
    recovery = Recovery(nodes=[{"id": name.upper(), "hostname": name} for name in ("m1", "w1", "w2", "w3")])
    assert node_mapping(recovery, ["w1=big", "w2"], ["m1", "w1"]) == {"M1": "m1", "W1": "big", "W2": "w2"}
    assert node_mapping(Recovery(nodes=recovery.nodes[:1]), [], ["new"]) == {"M1": "new"}
    for bad in ("w9", "w1=", "=w1"):
        with pytest.raises(BadFlag, match="one of m1, w1, w2, w3"):
            node_mapping(recovery, [bad], [])


def test_a_mapped_node_also_replaces_the_lost_node_with_its_hostname():
    recovery = Recovery(nodes=[{"id": name.upper(), "hostname": name} for name in ("m1", "w1", "w2", "w3")])
    assert planned_mapping(recovery, ["w2=w1", "w3=w2"], "m1") == {"M1": "m1", "W1": "w1", "W2": "w1", "W3": "w2"}


async def test_a_backup_that_arrives_during_the_recovery_causes_a_warning(monkeypatch, capsys):
    before = Contents([backup("a", 1, node="m1")])

    async def read_contents(access, expected):
        return Contents(before.swarm, {"data": [backup("b", 2, node="w1"), backup("c", 2, cluster_id="theirs")]})

    monkeypatch.setattr(run, "read_contents", read_contents)
    await run._warn_of_new_backups(None, before, "ours")
    assert "the old swarm is still running: w1 wrote" in capsys.readouterr().err


@pytest.mark.parametrize("source", [LostVolume.SOURCE_EMPTY, LostVolume.SOURCE_EXISTING])
async def test_a_volume_on_a_device_is_reported_as_starting_with_the_devices_files(source, capsys):
    recovery, session = Recovery(), AsyncMock()
    recovery.volumes.add(volume={"name": "data", "options": {"o": "bind", "device": "/srv"}}, source=source)
    session.control.ListNodes.return_value = ListNodesResponse()
    session.recoveries.RecoverVolume.return_value = recovery
    assert await restore_volumes(session, recovery) == []
    assert capsys.readouterr().out == "Volume data starts with the files at /srv, if there are any.\n"
