"""A deploy that would start without a volume's data is refused, and its remedies work as they are printed."""

import copy
import re
import shlex

import pytest

from flota.v1.backups_pb2 import BackupTarget
from tests.unit.cli.both_clients import CLIENTS, docker, names, send  # noqa: F401 - fixtures

pytestmark = pytest.mark.slow
FLOTA = pytest.mark.parametrize("client", ["flota"])
CACHE = "{type: volume, source: SOURCE, target: /data, volume: {x-on-loss: empty}}"
NFS = "{driver_opts: {type: nfs, device: ':/x', o: addr=nfs.test}}"
VOLUMES = f"data: , other: , nfs: {NFS}, " + "slot: {name: 'v{{.Task.Slot}}'}, zone: {name: 'z{{.Node.Labels.zone}}'}"


def db(*mounts: str, name: str = "db", image: str = "db") -> str:
    return f"{name}: {{image: {image}, volumes: [{', '.join(mounts)}]}}"


def manager(swarm):
    return next(node for node in swarm.cluster.store.nodes if node.description.hostname == "m1")


def report(swarm, name: str = "shop_data", **fields) -> None:
    node = copy.deepcopy(manager(swarm))
    node.description.volumes.add(name=name, **fields)
    swarm.run(swarm.cluster.put(node))


def follow_remedy(swarm, flota, refusal: str) -> list[str]:
    """Run the printed commands. The swarm has no worker, so a volume is created by reporting it."""
    commands = re.findall(r"`flota ([^`]*)`", refusal)
    for words in map(shlex.split, commands):
        if words[:2] == ["volume", "create"]:
            report(swarm, words[-1], is_empty=True, is_requested=True)
        else:
            assert flota(*words, *["--detach"] * (words[1] == "update")).status == 0
    return commands


@pytest.fixture
def deploy(send):  # noqa: F811
    return lambda services, *flags: send(services, *flags, volumes=VOLUMES)


@CLIENTS
@pytest.mark.parametrize(
    ("mounts", "remedy"),
    [
        ((), "service update --mount-rm /data shop_db"),
        (("other:/data",), "volume create --node m1 shop_other"),
        (("slot:/data",), "volume create --node m1 v1"),
        (("nfs:/data",), "service rm shop_db"),
        (("/srv/db:/data",), "service rm shop_db"),
    ],
)
def test_a_file_that_drops_or_swaps_a_volume_is_refused_until_its_remedy(swarm, flota, deploy, mounts, remedy):
    deploy(db("data:/data"))
    report(swarm)
    refused = deploy(db(*mounts))
    assert (refused.status, "without the data of volume shop_data at /data" in refused.err) == (1, True)
    assert swarm.cluster.service("shop_db").spec.task.container.mounts[0].source == "shop_data"
    assert follow_remedy(swarm, flota, refused.err) == [remedy]
    assert deploy(db(*mounts)).status == 0


@FLOTA
@pytest.mark.parametrize(
    ("kept", "plans", "flags"),
    [
        ((), "{to: nas}", "--mount-rm /data --backup-rm nas:"),
        (
            ("other:/other",),
            "{to: nas, path: /data}, {to: nas, path: /other}",
            "--mount-rm /data --backup-rm nas:/data",
        ),
        (("other:/other",), "{to: nas, path: /other}", "--mount-rm /data"),
    ],
)
def test_the_remedy_removes_only_the_backup_plans_of_the_dropped_volume(swarm, flota, deploy, kept, plans, flags):
    swarm.run(swarm.cluster.put(BackupTarget(id="nas", name="nas", url="/mnt/nas")))
    assert deploy(f"{db('data:/data', *kept)[:-1]}, x-flota: {{backups: [{plans}]}}}}").status == 0
    report(swarm)
    assert follow_remedy(swarm, flota, deploy(db(*kept)).err) == [f"service update {flags} shop_db"]
    assert [plan.path for plan in swarm.cluster.service("shop_db").spec.backups] == ["/other"] * len(kept)
    assert deploy(db(*kept)).status == 0


@FLOTA
def test_the_remedy_gives_up_a_volume_that_has_received_the_files_of_an_implicit_one(swarm, flota, deploy):
    deploy(db("data:/data", "other:/other"))
    task = copy.deepcopy(swarm.cluster.store.tasks.get(swarm.run(swarm.cluster.add_task("shop_db", 1, "m1")).id))
    task.spec.CopyFrom(swarm.cluster.service("shop_db").spec.task)
    task.status.container.kept_volumes["/data"] = "volume:shop_data"
    swarm.run(swarm.cluster.put(task))
    assert "leave it mounted" in flota("service", "update", "--detach", "--mount-rm", "/data", "shop_db").err
    report(swarm)
    report(swarm, "shop_other")
    remedy = "service update --mount-add target=/data --mount-rm /other shop_db"
    assert follow_remedy(swarm, flota, deploy(db()).err) == [remedy]
    # No task has started since, as in a stopped service.
    assert deploy(db()).status == 0


@CLIENTS
@pytest.mark.parametrize("mount", ["/data", "{type: tmpfs, target: /data}", "data:/moved", "data:/data:ro"])
def test_a_file_may_keep_the_volume_or_declare_its_place_disposable(swarm, deploy, mount):
    deploy(db("data:/data"))
    report(swarm)
    assert deploy(db(mount)).status == 0


@FLOTA
@pytest.mark.parametrize(
    ("before", "is_empty", "after"),
    [
        ("data:/data", True, ""),
        ("data:/data:ro", False, ""),
        (CACHE.replace("SOURCE", "data"), False, ""),
        ("data:/data", False, CACHE.replace("SOURCE", "other")),
    ],
)
def test_an_empty_volume_a_read_one_and_a_cache_may_go(swarm, deploy, before, is_empty, after):
    deploy(db(before))
    report(swarm, is_empty=is_empty)
    assert deploy(db(after)).status == 0


@CLIENTS
@pytest.mark.parametrize("has_files", [True, False])
def test_the_node_is_asked_about_a_volume_that_it_has_reported_as_empty(swarm, deploy, has_files):
    async def volumes_with_files(node_id, asked):
        return asked if has_files else []

    deploy(db("data:/data"))
    report(swarm, is_empty=True)
    swarm.run(swarm.cluster.add_task("shop_db", 1, "m1"))
    swarm.operations.volumes_with_files = volumes_with_files
    assert deploy(db()).status == has_files


@FLOTA
def test_one_remedy_covers_the_volumes_of_all_slots_and_paths(swarm, flota, deploy):
    deploy("db: {image: db, volumes: ['slot:/data', 'nfs:/share'], deploy: {replicas: 2}}")
    report(swarm, "v2")
    report(swarm, "shop_nfs", options={"type": "nfs"})
    commands = follow_remedy(swarm, flota, deploy(db()).err)
    assert commands == ["service update --mount-rm /data --mount-rm /share shop_db"]
    assert deploy(db()).status == 0


@FLOTA
@pytest.mark.parametrize("flags", [(), ("--prune",)])
def test_a_service_that_is_renamed_with_its_volume_is_refused(swarm, flota, deploy, flags):
    deploy(db("data:/data"))
    report(swarm)
    renamed = db("other:/data", name="pg", image="'db:2'")
    refused = deploy(renamed, *flags)
    assert (refused.status, names(swarm)) == (1, ["db"])
    assert follow_remedy(swarm, flota, refused.err) == ["service rm shop_db"]
    assert (deploy(renamed, *flags).status, names(swarm)) == (0, ["pg"])


@FLOTA
@pytest.mark.parametrize(
    "services",
    [
        db("other:/data", name="cache", image="redis"),
        db(name="dump") + ", " + db("data:/data", name="pg"),
    ],
)
def test_a_service_may_be_removed_or_renamed_beside_its_volume(swarm, deploy, services):
    deploy(db("data:/data"))
    report(swarm)
    assert deploy(services, "--prune").status == 0


@FLOTA
def test_a_service_that_an_earlier_file_has_lost_is_not_taken_for_renamed(swarm, deploy):
    web = db(name="web", image="app")
    deploy(f"{web}, {db('data:/data')}")
    report(swarm)
    assert deploy(web.replace("app", "'app:2'")).status == 0
    assert deploy(f"{web}, {db('other:/data', name='pg')}").status == 0


@FLOTA
def test_a_rollback_may_drop_a_volume(swarm, flota, deploy):
    deploy(db())
    deploy(db("data:/data"))
    report(swarm)
    assert flota("stack", "rollback", "--to", "1", "--detach", "shop").status == 0
    assert not swarm.cluster.service("shop_db").spec.task.container.mounts


@FLOTA
def test_a_label_that_renames_a_volume_with_data_is_refused_until_its_remedy(swarm, flota, deploy):
    def label(text: str):
        return flota("node", "update", "--label-add", text, "m1")

    deploy(db("zone:/data"))
    assert label("zone=a").status == 0
    report(swarm, "za")
    assert label("rack=1").status == 0
    refused = label("zone=b")
    assert (refused.status, manager(swarm).spec.annotations.labels["zone"]) == (1, "a")
    assert follow_remedy(swarm, flota, refused.err) == ["volume create --node m1 zb"]
    assert label("zone=b").status == 0


@FLOTA
def test_a_renamed_service_would_lack_its_implicit_volume_and_an_updated_one_keeps_it(swarm, flota, deploy):
    deploy(db())
    service = copy.deepcopy(swarm.cluster.service("shop_db"))
    service.implicit_volumes["/data"] = name = "shop_db.data-0123456789ab"
    swarm.run(swarm.cluster.put(service))
    report(swarm, name)
    assert deploy(db(image="db:2")).status == 0
    refused = deploy(db(name="pg", image="db:2"), "--prune")
    assert (refused.status, f"without the data of volume {name} at /data" in refused.err) == (1, True)
    assert follow_remedy(swarm, flota, refused.err) == ["service rm shop_db"]
    assert deploy(db(name="pg", image="db:2"), "--prune").status == 0
