"""Release 0.12.0 has the list of shipped files in their folder. It leaves the folder once the upgrade is final."""

import sys
from pathlib import Path

import pytest

from flota.lab import Lab, layout
from tests.cluster.git_sync.shipped_project import Project
from tests.cluster.labs import fork_commands
from tests.cluster.waiting import wait_until
from tests.released import disks

pytestmark = [pytest.mark.timeout(600), pytest.mark.needs("root")]
CURRENT = Path(sys.prefix)
# It makes an upgrade final after a second.
INJECTION = Path(__file__).parents[1] / "cluster/problems/injection"


def test_the_list_leaves_the_folder_of_a_running_task_and_of_a_restored_backup(tmp_path):
    previous = disks.install(tmp_path / "previous", "0.12.0")
    (python := tmp_path / "final/bin/python").parent.mkdir(parents=True)
    python.write_text(f'#!/bin/sh\nFLOTA_TEST_TABLE={tmp_path} PYTHONPATH={INJECTION} exec {CURRENT}/bin/python "$@"\n')
    python.chmod(0o755)
    python.with_name("flota").symlink_to(CURRENT / "bin/flota")

    def install_previous(root):
        for name in ("m1", "w1"):
            (root / name).mkdir()
            layout.set_interpreter(root / name, previous / "bin/python")

    with Lab.up("rel-folders", 1, 1, furnish=install_previous) as lab:
        fork_commands(lab)
        lab._form([], swarm=True, heartbeat=10, say=print)
        m1 = lab.nodes["m1"]
        shop = Project(m1, tmp_path / "shop")
        m1.flota("node", "update", "--availability", "pause", "m1")
        shop.deploy()
        m1.flota("node", "update", "--availability", "active", "m1")
        shop.run("echo photo >/app/upload; echo edit >>/app/seed; echo row >>/shop.db")
        wait_until(shop.is_tied, "the record", 60, step=1)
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

        def commit(version):
            shop.write(**{"app/main": version, f"app/only{version}": version})
            (shop.folder / f"app/only{int(version) - 1}").unlink(missing_ok=True)
            shop.deploy()
            assert shop.run("cd /app; ls -d only*; cat main upload seed") == f"only{version} {version} photo 1 edit"

        # Until the upgrade is final, each release reads the other's list.
        for environment, version in ((CURRENT, "2"), (previous, "3")):
            for name in ("w1", "m1"):
                lab.upgrade(name, environment)
            commit(version)
        for name in ("w1", "m1"):
            lab.upgrade(name, CURRENT)
        assert "shop_web has changed its shipped files at /app" in m1.exec(["flota", "upgrade", "--check"]).stderr
        task = shop.run("test -d /app/.flota-files; hostname")

        lab.upgrade("m1", python.parents[1])
        wait_until(lambda: ".flota" not in shop.run("ls -A /app"), "the conversion", 60, step=0.5)
        assert shop.run("hostname") == task
        shop.deploy("V=1", "V=2")
        assert shop.run("cat /app/seed /shop.db") == "1 edit 1 row"

        m1.flota("volume", "backup", "restore", "--in-place", volume)
        wait_until(lambda: m1.flota("exec", "shop_web", "cat", "/app/main", check=False) == "3\n", "the restore", 60)
        assert ".flota" not in shop.run("ls -A /app")
        commit("4")
