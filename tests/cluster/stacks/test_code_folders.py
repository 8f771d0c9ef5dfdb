"""What a program finds beside its code, and the remedies that flota prints for it."""

import re
import shutil
import tarfile
from pathlib import Path

import pytest

from tests.cluster.git_sync.shipped_project import Project
from tests.cluster.small_disks import small_disk
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.timeout(600), pytest.mark.slow]
STACK = """
volumes: {kept: {}}
services:
  web:
    image: busybox:latest
    init: true
    command: sleep 1000
    user: "1000"
    environment: [V=1]
    deploy: {update_config: {monitor: 500ms}, rollback_config: {monitor: 0s}, replicas: 1}
    volumes: ["./app:/app"]
"""


def project(node, folder: Path) -> Project:
    shop = Project(node, folder)
    shop.text = STACK
    return shop


def refusal(node) -> str:
    return node.exec(["flota", "service", "update", "--dry-run", "--replicas", "2", "shop_web"], check=False).stderr


def test_the_printed_mounts_keep_the_data_and_free_the_service(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    shop = project(m1, tmp_path)
    shop.deploy()
    shop.run("cd /app; touch main; mkdir -p var/cache uploads; echo page >var/cache/page; echo photo >uploads/a")
    said = wait_until(lambda: "/app/uploads, /app/var" in (text := refusal(m1)) and text, "the node's report", 30)
    assert said.index("volumes: [NAME:PATH]") < said.index("tmpfs: [PATH]")
    shop.write(**{"app/main": "2"})
    assert shop.deploy().count("/app/uploads, /app/var") == 1

    # A mount's rollback finds the files that it has hidden.
    shop.text += "    tmpfs: [/app/var]\n"
    shop.deploy()
    assert "volumes: [NAME:/app/uploads]" in refusal(m1)
    m1.flota("stack", "rollback", "shop")
    assert shop.run("cat /app/var/cache/page") == "page"

    shop.deploy('"./app:/app"', '"./app:/app", "kept:/app/uploads"')
    assert shop.run("cd /app; echo more >uploads/b; echo 1 >var/page; cat uploads/a") == "photo"
    wait_until(lambda: "implicit volume" not in m1.flota("status", check=False), "the service is free")
    shop.deploy("replicas: 1", "replicas: 2")
    assert shop.run("cat /app/uploads/a /app/uploads/b /app/main", "shop_web.2") == "photo more 2"

    # A replica's own copy is not written by a new time either.
    shop.run("touch /app/main", "shop_web.2")
    m1.flota("service", "stop", "shop_web")
    assert not shop.volumes(".saved-")


def test_the_list_travels_with_a_move_and_a_backup(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 1).nodes["m1"]
    shop = project(m1, tmp_path / "shop")
    m1.flota("node", "update", "--availability", "pause", "m1")
    shop.deploy()
    m1.flota("node", "update", "--availability", "active", "m1")
    assert shop.run("cd /app; echo photo >upload; echo edit >>seed; ls -A") == "conf main old seed upload"
    wait_until(lambda: "second replica" in refusal(m1), "the node's report")
    [volume] = [name for name in m1.flota("volume", "ls", "-q").split() if ".app-" in name]
    (tmp_path / "backups").mkdir()
    m1.exec(["flota", "secret", "create", "password", "-"], input="secret")
    m1.flota(
        "backup",
        "target",
        "create",
        "--password-secret=password",
        "--swarm-backup=none",
        "disk",
        str(tmp_path / "backups"),
    )
    m1.flota("volume", "backup", "create", "--to", "disk", volume)

    # The other node never runs the former commit.
    m1.flota("service", "stop", "shop_web")
    m1.flota("volume", "move", volume, "m1")
    shutil.rmtree(shop.folder / "app/old")
    shop.deploy()
    m1.flota("service", "start", "shop_web")
    expected = "conf main seed upload 1 edit"
    assert shop.run("cd /app; ls -A; cat seed") == expected
    task = shop.run("rm -r /app/*; hostname")

    m1.flota("volume", "backup", "restore", "--in-place", volume)
    wait_until(lambda: m1.flota("exec", "shop_web", "hostname", check=False).strip() not in ("", task), "a new task")
    assert shop.run("cd /app; ls -A; cat seed; rm -r /app/*") == expected
    m1.flota("service", "restart", "shop_web")
    assert shop.run("ls -A /app") == ""


@pytest.mark.parametrize(("mount", "replicas"), [("./app:/app:ro", 1), ("./app:/app", 2)])
def test_an_automatic_rollback_makes_the_files_newer(make_lab, tmp_path: Path, mount, replicas) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    shop = project(m1, tmp_path)
    shop.text = STACK.replace("./app:/app", mount).replace("replicas: 1", f"replicas: {replicas}")
    shop.text = shop.text.replace("monitor: 500ms", "monitor: 3s, parallelism: 0, failure_action: rollback")
    shop.write(**{"app/main": "exec sleep 1000"})
    shop.deploy("sleep 1000", "sh /app/main")
    shipped_at = int(shop.run("stat -c %Y /app/main", "shop_web.1"))
    shop.write(**{"app/main": "exit 1"})
    assert "rolled back" in shop.deploy(check=False)
    times = {shop.run("stat -c %Y /app/main", f"shop_web.{slot + 1}") for slot in range(replicas)}
    [time] = times
    assert int(time) > shipped_at
    assert len(list(m1.disk.glob("flota/dated/*"))) == 1
    m1.flota("service", "restart", "shop_web")
    assert shop.run("stat -c %Y /app/main", "shop_web.1") == time


def test_older_versions_of_saved_files_give_way_on_a_full_disk(make_lab, tmp_path: Path) -> None:
    lab = make_lab(1, 0)
    m1 = lab.nodes["m1"]
    with small_disk(lab, "m1", "120m"):
        shop = project(m1, tmp_path)
        shop.text = STACK.replace("monitor: 500ms", "monitor: 1ms, parallelism: 0")
        wait_until(lambda: "Ready" in m1.flota("node", "ls", check=False), "the node")
        shop.deploy("replicas: 1", "replicas: 2")
        for version in range(1, 8):
            for slot in "12":
                script = f"echo 1 >/app/upload{version}{slot}; head -c 9000000 /dev/urandom >/app/bundle || true"
                shop.run(script, f"shop_web.{slot}")
            shop.deploy(f"V={version}", f"V={version + 1}")
        [data] = m1.disk.glob("flota/volumes/*.saved-*/_data")
        wait_until(lambda: len(list(data.glob("upload*"))) == 14, "all uploads are saved")
        assert (data / "bundle").exists()
        assert not (data / "bundle.~1~").exists()
        assert list(data.glob("bundle.~*~"))
        wait_until(lambda: re.search(r"were deleted \(\d+ so far\)", m1.flota("status", check=False)), "the advice")


def test_a_failed_deploy_returns_to_the_hidden_files_and_a_freed_service_leaves_a_drained_node(make_lab, tmp_path):
    m1 = make_lab(1, 1).nodes["m1"]
    shop = project(m1, tmp_path)
    shop.deploy("monitor: 500ms", "monitor: 3s, failure_action: rollback")
    shop.run("mkdir /app/up; echo photo >/app/up/a")
    wait_until(lambda: "/app/up" in refusal(m1), "the node's report")
    assert "rolled back" in shop.deploy("command: sleep 1000", "command: 'false'\n    tmpfs: [/app/up]", check=False)
    assert shop.run("cat /app/up/a") == "photo"

    shop.deploy('"./app:/app"', '"./app:/app", "kept:/app/up"')
    home = m1.flota("service", "ps", "--filter", "desired-state=running", "--format", "{{.Node}}", "shop_web").strip()
    drain = m1.exec(["flota", "node", "update", "--availability", "drain", "--wait", home])
    assert f"that a mount hides in /app stay on {home}" in drain.stderr
    assert shop.run("cat /app/up/a") == "photo"
    said = m1.exec(["flota", "stack", "rollback", "shop"]).stderr
    assert "hidden in /app do not return: they stay in volume shop_web.app-" in said
    m1.exec(["sh", "-c", f"cd {tmp_path} && {re.search('flota volume export .*', said)[0]}"])
    with tarfile.open(tmp_path / "hidden.tar") as archive:
        assert archive.extractfile("./up/a").read() == b"photo\n"


def test_an_imported_export_gets_the_deployed_commit_and_keeps_its_writes(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    shop, archive = project(m1, tmp_path / "shop"), str(tmp_path / "export.tar")
    shop.deploy()
    shop.run("echo photo >/app/upload; echo edit >>/app/seed")
    [volume] = shop.volumes(".app-")
    m1.flota("volume", "export", "-o", archive, volume)
    shutil.rmtree(shop.folder / "app/old")
    shop.write(**{"app/main": "2"})
    shop.deploy()
    m1.flota("service", "stop", "shop_web")
    m1.flota("volume", "import", "--replace", volume, archive)
    m1.flota("service", "start", "shop_web")
    assert shop.run("cd /app; ls -A; cat main seed upload") == "conf main seed upload 2 1 edit photo"
