"""The state of release 0.12.0 loads completely, and its daemons run beside current ones. Earlier ones are refused."""

import os
import shutil
import signal
import sys
from pathlib import Path

import pytest

from flota.lab import layout
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks
from tests.released.checks import EVERYWHERE, Visitor, containers, roll, rows, services, wait_for_page
from tests.released.disks import install

pytestmark = [pytest.mark.xdist_group("released-13"), pytest.mark.timeout(600), pytest.mark.needs("root")]
PAGE = "saved-of-2c7af40\n"
SERVICES = {"shop_blog": "1/1", "shop_seeded": "1/1", "shop_store": "1/1", "shop_web": "2/2"}
FORMER = "shop_store.data-2fa417a43c74"
CURRENT = Path(sys.prefix)


@pytest.fixture(scope="module")
def upgraded():
    with disks.boot("0.12.0") as lab, LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.ready() == EVERYWHERE, "all nodes are ready", 120, step=0.2)
        for node in lab.nodes.values():
            wait_for_page(node.address, PAGE, path="picture")
        wait_until(lambda: count_servers(lab) == 5 and services(lab.nodes["m1"]) == SERVICES, "all tasks run", step=1)
        yield lab


def count_servers(lab):
    return sum(map(len, containers(lab).values()))


def read(lab, service, *files):
    return lab.nodes["m1"].flota("exec", service, "cat", *files).split()


def choices_of_web(lab):
    template = "{{.Spec.TaskTemplate.ContainerSpec.Env}} {{.Spec.TaskTemplate.Resources.Limits.NanoCPUs}}"
    return lab.nodes["m1"].flota("service", "inspect", "--format", template, "shop_web").split()


def test_the_implicit_volumes_keep_their_files_beside_those_of_the_image_and_the_commit(upgraded):
    assert read(upgraded, "shop_store", "/data/rows") == ["row-of-2c7af40"]
    assert read(upgraded, "shop_seeded", "/www/upload", "/www/index.html") == ["upload-of-2c7af40", "code"]
    assert read(upgraded, "shop_blog", "/site/post", "/site/index.html") == ["post-of-2c7af40", "commit-of-2c7af40"]


def test_the_former_volume_and_the_data_folder_keep_their_files(upgraded):
    m1, w1 = upgraded.nodes["m1"], upgraded.nodes["w1"]
    listed = rows(m1, "volume", "ls", "--format={{.Node}} {{.Name}}")
    assert {line.split()[0] for line in listed} == {"w1"}
    for volume, name, text in ((FORMER, "rows", "former-of-2c7af40\n"), ("shop_uploads", "picture", PAGE)):
        assert f"w1 {volume}" in listed
        assert [file.read_text() for file in w1.disk.glob(f"flota/**/{volume}/_data/{name}")] == [text]


def test_a_bare_deploy_keeps_the_stacks_choices_and_a_new_commit_keeps_the_written_file(upgraded, tmp_path):
    project = shutil.copytree(disks.HERE / "0.12.0" / "project", tmp_path / "shop")
    deploy = ["sh", "-c", f"cd {project} && flota stack deploy --resolve-image never"]
    assert choices_of_web(upgraded) == ["[EDITION=override]", "500000000"]
    (project / "site/index.html").write_text("next-commit\n")
    upgraded.nodes["m1"].exec(deploy)
    assert choices_of_web(upgraded) == ["[EDITION=override]", "500000000"]
    assert read(upgraded, "shop_blog", "/site/post", "/site/index.html") == ["post-of-2c7af40", "next-commit"]
    assert read(upgraded, "shop_web", "/uploads/picture") == PAGE.split()


def test_all_nodes_go_back_and_forward_again_without_losing_a_request(upgraded, tmp_path):
    # A busy machine may be slow to start a daemon.
    upgraded.nodes["m1"].flota("swarm", "update", "--dispatcher-heartbeat", "10s")
    before = containers(upgraded)
    with Visitor(upgraded, PAGE, "picture") as visitor:
        roll(upgraded, ["m2", "m3", "m1", "w1"], install(tmp_path, "0.12.0"))
        assert "is refused" not in upgraded.nodes["m1"].flota("status", check=False)
        roll(upgraded, ["w1", "m2", "m3", "m1"], CURRENT)
    assert visitor.lost == []
    assert visitor.answered > 20
    assert containers(upgraded) == before


def test_nodes_of_0_11_0_are_refused_and_keep_their_tasks(upgraded, tmp_path):
    m1, names = upgraded.nodes["m1"], ("w1", "m2")
    old, before = install(tmp_path, "0.11.0"), containers(upgraded)
    for name in names:
        layout.set_interpreter(upgraded.nodes[name].disk, old / "bin/python")
        os.kill(upgraded.nodes[name].pid, signal.SIGHUP)

    def are_refused():
        status = m1.flota("status", check=False)
        return all(f"node {name} is refused: it runs flota 0.11.0" in status for name in names) and status

    status = wait_until(are_refused, "status names both nodes", 120, step=1)
    assert "lost" not in status.replace("--lost-after", "")
    listed = rows(m1, "node", "ls", "--format={{.Hostname}} {{.Status}} {{.ManagerStatus}}")
    assert {"m2 Disconnected Unreachable", "w1 Disconnected"} <= set(map(str.strip, listed))
    assert "too old for this swarm" in upgraded.nodes["w1"].flota("info", check=False)
    for name in names:
        upgraded.upgrade(name, CURRENT)
    assert containers(upgraded) == before


def test_the_swarms_backup_is_restored(upgraded):
    """Must run last: m1 leaves the swarm."""
    m1 = upgraded.nodes["m1"]
    for name in ("m2", "m3", "w1"):
        upgraded.kill(name)
    m1.flota("swarm", "leave", "--force")
    m1.flota("backup", "restore", str(disks.HERE / "0.12.0" / "swarm.backup"))
    assert set(services(m1)) == set(SERVICES)
