"""Writers stay with their data when a node fails or is drained (docs/reference/volumes.md)."""

from itertools import groupby

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

CREATE = ("service", "create", "--detach", "--init", "--update-monitor=0s", "--env=NODE={{.Node.Hostname}}")


def test_a_bind_mounts_writer_leaves_its_node_only_for_one_that_is_named(make_lab, tmp_path) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        m1 = swarm.lab.nodes["m1"]

        def status() -> str:
            return m1.flota("status", check=False)

        m1.flota("node", "update", "--availability=pause", "m1")
        script = "echo $NODE >>/data/starts; exec sleep 1d"
        m1.flota(
            *CREATE, "--name=db", f"--mount=type=bind,source={tmp_path},target=/data", "busybox", "sh", "-c", script
        )
        wait_until(lambda: swarm.running("db") == {"w1": 1}, "db runs", 60)
        m1.flota("node", "update", "--availability=active", "m1")

        swarm.lab.partition(["m1"], ["w1"])
        wait_until(lambda: "on w1: that node is unreachable" in status(), "db waits for its node", 90)
        m1.flota("swarm", "update", "--lost-after=1s")
        wait_until(lambda: "no other available node shares it" in status(), "db's replacement waits", 90)
        swarm.lab.heal()
        wait_until(lambda: "w1" in swarm.ready() and swarm.running("db") == {"w1": 1}, "db is back", 90)

        m1.flota("node", "update", "--availability=drain", "w1")
        wait_until(lambda: "no other available node shares it" in status(), "the drain waits", 60)
        assert set((tmp_path / "starts").read_text().split()) == {"w1"}
        m1.flota("service", "update", "--constraint-add=node.hostname==m1", "db")
        assert swarm.running("db") == {"m1": 1}


def test_replicas_stay_with_their_directory_and_a_drain_moves_all_of_their_rows(make_lab) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        m1 = swarm.lab.nodes["m1"]
        script = "trap exit TERM; while :; do echo $NODE >>/data/rows; echo row; sleep 0.1; done"
        create = (
            *CREATE,
            "--name=web",
            "--replicas=2",
            "--mount=source=rows,target=/data",
            "busybox",
            "sh",
            "-c",
            script,
        )
        assert "own node's volume rows" in m1.exec(["flota", *create], check=False).stderr

        m1.flota("node", "update", "--availability=pause", "m1")
        m1.flota(*create)
        wait_until(lambda: swarm.running("web") == {"w1": 2}, "both run", 60)
        m1.flota("node", "update", "--availability=active", "m1")
        m1.flota("service", "scale", "web=3")
        assert swarm.running("web") == {"w1": 3}

        m1.flota("node", "update", "--availability=drain", "--wait", "w1")
        wait_until(lambda: swarm.running("web") == {"m1": 3}, "all have moved", 60)
        rows = m1.disk / "flota/volumes/rows/_data/rows"
        wait_until(lambda: "m1" in rows.read_text(), "they write on m1")
        logged = m1.flota("service", "logs", "--raw", "web").split().count("row")
        written = rows.read_text().split()
        assert [node for node, _ in groupby(written)] == ["w1", "m1"]
        assert len(written) >= logged
