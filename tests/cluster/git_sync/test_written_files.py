"""What tasks write to shipped files stays: in an implicit volume for a single replica, and otherwise in a saved one."""

from pathlib import Path

import pytest

from flota.lab.busybox import write_archive
from tests.cluster.git_sync.shipped_project import STACK, Project
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.timeout(900), pytest.mark.slow]
JOBS = """
  once: &job
    image: web:1
    command: sh /app/job
    deploy: {mode: replicated-job}
    volumes: ["./app:/app", /app/conf]
  nightly: {<<: *job, x-flota: {schedule: "@yearly"}}
"""


def test_a_single_replica_keeps_its_writes(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 1).nodes["m1"]
    m1.flota("node", "update", "--availability", "pause", "m1")
    shop = Project(m1, tmp_path)
    shop.deploy()
    m1.flota("node", "update", "--availability", "active", "m1")
    shop.run("mkdir /app/__pycache__; echo code >/app/__pycache__/main.pyc; touch /app/lock")
    m1.flota("service", "update", "--dry-run", "--replicas", "2", "shop_web")
    m1.flota("service", "stop", "shop_web")
    m1.flota("service", "start", "shop_web")
    shop.run("test -e /app/lock; echo row >>/app/seed; echo photo >/app/upload; echo row >>/shop.db")
    wait_until(shop.is_tied, "the record", step=1)
    assert "has written to its shipped files at /app" in shop.deploy("replicas: 1", "replicas: 2", check=False)

    (tmp_path / "app/old/file").unlink()
    (tmp_path / "app/old").rmdir()
    for version in "23":
        shop.write(**{"app/main": version})
        assert "shipped files that its task has changed in /app may be restored" in shop.deploy()
    assert shop.run("test ! -e /app/old; cat /app/main /app/upload /app/seed /shop.db") == "3 photo 1 row 1 row"
    m1.flota("node", "update", "--availability", "drain", "--wait", "w1")
    assert shop.run("echo more >>/shop.db; cat /app/upload /shop.db") == "photo 1 row more"
    m1.flota("service", "stop", "shop_web")
    assert m1.flota("run", "--volumes", "shop_web", "cat", "/app/upload", "/shop.db").split()[::3] == ["photo", "more"]
    m1.flota("service", "start", "shop_web")
    said = m1.exec(["flota", "run", "shop_web", "sh", "-c", "test ! -e /app/upload && echo 1 >/app/left"]).stderr
    assert "left at /app" in said
    assert shop.files(".saved-") == {"left": "1"}

    shop.write(**{"shop.db": "2"})
    (tmp_path / "app/main").chmod(0o755)
    shop.deploy()
    assert shop.run("test -x /app/main; echo new >>/shop.db; cat /shop.db /app/seed") == "2 new 1 row"
    assert shop.files(".replaced-") == {"shop.db": "1 row more"}
    assert "has changed /app/seed" in shop.deploy("V=1", "V=2")
    assert shop.run("cat /shop.db /app/seed /app/upload") == "2 new 1 row photo"
    assert len(shop.volumes(".replaced-")) == 1

    shop.deploy('user: "1000"', 'user: "1001"')
    shop.run("echo row >>/app/upload; echo row >>/shop.db")
    shop.text += "volumes: {app: {}}"
    assert "which stay in volume shop_web.shopdb-" in shop.deploy(
        '"./app:/app", "./shop.db:/shop.db"', '"app:/app", "./shop.db:/shop.db:ro"'
    )
    assert shop.run("cat /app/main /app/upload /shop.db") == "3 photo row 2"
    kept = shop.volumes("shop_web.")
    removal = m1.exec(["flota", "stack", "rm", "shop"])
    assert [name for name in kept if name not in removal.stdout + removal.stderr] == []
    m1.flota("stack", "rm", "--volumes", "shop")
    assert not shop.volumes("shop")


def test_the_writes_of_several_replicas_are_merged_until_one_is_left(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    shop = Project(m1, tmp_path)
    shop.deploy("replicas: 1", "replicas: 2")
    for slot in "12":
        shop.run(f"echo {slot} >/app/up{slot}; echo {slot} >/app/log", f"shop_web.{slot}")
    for version in "23":
        shop.write(**{"app/main": version})
        shop.deploy()
    assert shop.run("test ! -e /app/up1; cat /app/main", "shop_web.1") == "3"
    merged = shop.files(".saved-")
    assert (merged.pop("up1"), merged.pop("up2"), sorted(merged.values())) == ("1", "2", ["1", "2"])
    m1.flota("volume", "prune", "--all", "--force")
    assert len(shop.volumes("shop_web.")) == 1

    shop.deploy("replicas: 2", "replicas: 1")
    shop.run("echo photo >/app/upload; echo row >>/app/seed; echo row >>/shop.db")
    wait_until(shop.is_tied, "the record", 60, step=1)
    shop.run("echo last >>/shop.db")
    shop.write(**{"app/main": "4"})
    shop.deploy()
    assert (
        shop.run("echo new >>/shop.db; cat /app/main /app/upload /app/seed /shop.db") == "4 photo 1 row 1 row last new"
    )
    assert shop.files(".shopdb-")["shop.db"] == "1 row last new"


def test_no_task_sees_the_list_of_shipped_files(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN mkdir -m 777 /data\nVOLUME /data\n")
    m1.flota("image", "build", "--network", "none", "-t", "web:1", str(tmp_path))
    shop = Project(m1, tmp_path)
    shop.deploy("busybox:latest", "web:1")
    shop.run("cp -r /app/. /data; echo photo >/app/upload; echo row >>/shop.db")
    shop.write(**{"app/main": "2"})
    shop.deploy()
    assert shop.run("cat /data/main /app/main; find /app /data -name '.flota*'") == "1 2"
    shop.text += "volumes: {app: {}}"
    for change in (('"./app:/app"', '"app:/app"'), ("V=1", "V=2")):
        shop.deploy(*change)
        assert shop.run("cat /app/upload; find /app -name '.flota*'") == "photo"


def test_no_command_job_or_rollback_drops_files(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN mkdir -m 777 /data && echo 1 >/data/seed\nVOLUME /data\n")
    m1.flota("image", "build", "--network", "none", "-t", "web:1", str(tmp_path))
    shop = Project(m1, tmp_path)
    shop.write(**{"app/release": "mkdir /app/__pycache__; echo $V | tee /app/__pycache__/a.pyc /data/log$V"})
    shop.text += "    x-flota: {release_command: sh /app/release}\n"
    for change in (("busybox:latest", "web:1"), ("V=1", "V=2")):
        said = shop.deploy(*change)
        assert ("left at /data" in said, "left at /app" in said) == (True, False)
    assert "left at /app" in m1.exec(["flota", "run", "shop_web", "sh", "-c", "echo 1 >/app/left"]).stderr
    assert (len(shop.volumes(".saved-")), shop.files(".saved-")) == (2, {"log1": "1", "log2": "2", "left": "1"})

    shop.run("echo photo >/app/upload; echo row >>/shop.db")
    wait_until(shop.is_tied, "the record", 60, step=1)
    assert "do not reach the next task" not in shop.deploy("monitor: 500ms", "monitor: 500ms, order: start-first")
    shop.deploy('"./shop.db:/shop.db"', '"./shop.db:/shop.db:ro"')
    assert shop.run("cat /shop.db") == "1"
    m1.flota("stack", "rollback", "shop")
    assert shop.run("cat /app/upload /shop.db") == "photo 1 row"

    # What a job writes to an unnamed volume or a VOLUME is disposable.
    shop.text += JOBS
    shop.write(**{"app/job": "cat /app/main /data/seed | tee /app/report /data/dump /app/conf/scratch"})
    shop.deploy()
    m1.flota("service", "run", "shop_nightly")
    saved = {"report": "1 1"}
    wait_until(lambda: shop.files("shop_once.") == shop.files("shop_nightly.") == saved, "the jobs' files", 60)
    shop.write(**{"app/job": "echo 2 >/app/report"})
    shop.deploy()
    wait_until(lambda: shop.files("shop_once.") == {"report": "2"}, "the next run's file", 60)
    assert "stay in volume" not in m1.exec(["flota", "stack", "rm", "--volumes", "shop"]).stderr
    assert not shop.volumes("shop")


def test_no_step_drops_files(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    (tmp_path / "Dockerfile").write_text("FROM busybox\nRUN mkdir -m 777 /data && echo 1 >/data/seed\nVOLUME /data\n")
    m1.flota("image", "build", "--network", "none", "-t", "web:1", str(tmp_path))
    shop = Project(m1, tmp_path)
    shop.write(**{"app/step": "cat /app/main", "app/other": "true"})
    shop.text += '    pre_start: [{command: sh -e /app/step}, {command: sh -e /app/other, user: "7"}]\n'
    assert "left at" not in shop.deploy("busybox:latest", "web:1")
    assert not shop.volumes(".saved-")

    # A step that runs once fails before the replica is stopped.
    shop.run("touch /tmp/old")
    shop.write(**{"app/step": "exit 3"})
    assert "step 1 of pre_start failed" in shop.deploy(check=False)
    shop.run("test -e /tmp/old")

    shop.write(**{"app/step": "echo 2 | tee /app/built /data/log /shop.db", "app/other": "echo 7 >>/app/seed"})
    said = shop.deploy()
    assert [f"pre_start left at {path}" in said for path in ("/app", "/data", "/shop.db")] == [True] * 3, said
    saved = {"built": "2", "log": "2", "shop.db": "2", "seed": "1 7"}
    assert shop.files(".saved-") == saved

    # The remedy of that warning.
    assert "per_replica: true" in said
    shop.text = STACK + "    pre_start: [{command: sh -e /app/step, per_replica: true}]\n"
    assert "left at" not in shop.deploy("busybox:latest", "web:1")
    assert (shop.run("cat /app/built /data/log /shop.db"), shop.files(".saved-")) == ("2 2 2", saved)


def test_a_task_with_its_own_copy_sees_the_writes_of_its_steps(make_lab, tmp_path: Path) -> None:
    m1 = make_lab(1, 0).nodes["m1"]
    shop = Project(m1, tmp_path)
    shop.text += """\
    pre_start:
      - {command: sh -c 'echo row | tee -a /app/built /shop.db', per_replica: true}
      - {command: cp /app/built /app/copied, user: "1000", per_replica: true}
      - {command: sh -c 'echo root >/app/log', user: "0", per_replica: true}
      - {command: sh -c 'echo 7 >/app/other', user: "7", per_replica: true}
"""
    shop.deploy("replicas: 1", "replicas: 2")
    for slot in "12":
        # The service's user could not write to the log of root's step.
        script = "touch /app/main; test ! -e /app/log; cat /app/built /app/copied /shop.db"
        assert shop.run(script, f"shop_web.{slot}") == "row row 1 row"
    m1.flota("service", "stop", "shop_web")
    saved = {"built": "row", "copied": "row", "log": "root", "other": "7", "shop.db": "1 row"}
    wait_until(lambda: shop.files(".saved-") == saved, "the steps' files", 30)


@pytest.mark.needs("root")
def test_the_writes_stay_in_a_user_namespace(make_lab, tmp_path: Path) -> None:
    (ids := tmp_path / "ids").write_text("containers:1000000:65536\n")
    places = f"mount --bind {ids} /etc/subuid && mount --bind {ids} /etc/subgid"
    daemon = f"{places} && exec flota daemon --state-dir=/run/state --userns-remap=containers"
    m1 = make_lab(managers=1, workers=0, command=["/bin/sh", "-c", daemon]).nodes["m1"]
    wait_until(lambda: m1.exec(["flota", "info"], check=False).returncode == 0, "a daemon")
    m1.flota("swarm", "init")
    write_archive(tmp_path / "busybox.tar")
    m1.flota("image", "load", "-i", str(tmp_path / "busybox.tar"))
    shop = Project(m1, tmp_path)
    shop.text += "    pre_start: [{command: touch /app/step, per_replica: true}]\n"
    shop.deploy("replicas: 1", "replicas: 2")
    shop.run("test -e /app/step")
    shop.deploy("replicas: 2", "replicas: 1")
    for version in "23":
        shop.run("echo photo >>/app/upload; echo row >>/shop.db")
        wait_until(shop.is_tied, "the record", 60, step=1)
        shop.write(**{"app/main": version})
        shop.deploy()
    assert shop.run("cat /app/main /app/upload /shop.db") == "3 photo photo 1 row row"
    assert shop.run("stat -c %u /app /app/main /app/seed /app/upload /shop.db") == " ".join(["1000"] * 5)
    shop.deploy('"./app:/app"', '"./app:/app", "./app:/new", "./shop.db:/new.db"')
    assert shop.run("echo row | tee -a /new/a >>/new.db; stat -c %u /new /new/main /new.db") == "1000 1000 1000"
    removal = m1.exec(["flota", "stack", "rm", "shop"])
    said = removal.stdout + removal.stderr
    assert [part in said for part in ("shop_web.app-", "shop_web.shopdb-")] == [True, True]
    # The node may not have reported the last writes before the removal.
    wait_until(lambda: "shop_web.new" in m1.flota("volume", "ls"), "the last writes are kept")
