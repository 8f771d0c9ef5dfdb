"""Release 0.11.0 keeps VOLUMEs and shipped files with a task, and so does 0.12.0 until its upgrade is final.

This release makes that upgrade final, and volumes of the files, without a restart.
"""

import sys
from pathlib import Path

import pytest

from flota.lab import Lab, layout
from tests.cluster.labs import fork_commands
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks

pytestmark = [pytest.mark.timeout(600), pytest.mark.needs("root")]
SHIPPED = "type=image,source=db:1,target=/site,image-subpath=app,image-writable=true"
QUICK = ("--stop-grace-period", "0s", "--update-monitor", "1s")


def test_the_directories_of_running_tasks_become_volumes(tmp_path):
    first, second = (disks.install(tmp_path / version, version) for version in ("0.11.0", "0.12.0"))
    (context := tmp_path / "image").mkdir()

    def install_first(root):
        for name in ("m1", "w1"):
            (root / name).mkdir()
            layout.set_interpreter(root / name, first / "bin/python")

    with Lab.up("rel-implicit", 1, 1, furnish=install_first) as lab:
        fork_commands(lab)
        lab._form([], swarm=True, heartbeat=10, say=print)
        m1, w1 = lab.nodes.values()
        for version in (1, 2):
            (context / "code").write_text(f"{version}\n")
            (context / "Dockerfile").write_text("FROM busybox\nCOPY code /app/\nVOLUME /app /data\nCMD sleep 1d\n")
            m1.flota("image", "build", "--network", "none", "-t", f"db:{version}", str(context))
        m1.flota("node", "update", "--availability", "pause", "m1")
        m1.flota("service", "create", *QUICK, "--name", "db", "--mount", SHIPPED, "db:1")
        m1.flota("node", "update", "--availability", "active", "m1")

        def inside(script):
            return m1.flota("exec", "db", "sh", "-c", script).split()

        def refusal(*flags):
            return m1.exec(["flota", "service", "update", "--dry-run", *flags, "db"], check=False).stderr

        inside("echo row >/data/rows")
        for name in ("w1", "m1"):
            lab.upgrade(name, second)
        wait_until(lambda: "are upgraded" in refusal("--image", "db:2"), "the node's report")
        [task] = inside("echo photo >/app/upload; echo edit >>/site/code; hostname")
        assert not w1.flota("volume", "ls", "--here", "-q").split()

        for name in ("w1", "m1"):
            lab.upgrade(name, Path(sys.prefix))
        with LabSwarm(lab) as swarm:
            wait_until(
                lambda: any(len(one.implicit_mounts) == 3 for one in swarm.tasks("db")), "the record", 60, step=1
            )
        assert inside("echo later >>/data/rows; echo new >/site/new; hostname") == [task]
        m1.flota("service", "update", "--image", "db:2", "db")
        m1.flota("node", "update", "--availability", "drain", "--wait", "w1")
        assert inside("cat /data/rows /app/upload /app/code") == ["row", "later", "photo", "2"]
        assert inside("cat /site/code /site/new") == ["1", "edit", "new"]
        assert len(m1.flota("volume", "ls", "--here", "-q").split()) == 3
