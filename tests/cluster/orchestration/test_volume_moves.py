"""Volumes move with their tasks, with real daemons and containers (docs/reference/volumes.md)."""

import os

import pytest

from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

# Appends a counter to one file, and logs each number after writing it.
WRITER = """
trap 'exit' TERM; n=$(tail -n 1 /data/count)
while :; do n=$((n + 1)); echo $n >>/data/count; echo $n; sleep 0.05; done
"""


def test_a_volume_moves_by_command_and_by_drain_and_stays_after_a_failure(make_lab) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        m1, w1 = swarm.lab.nodes["m1"], swarm.lab.nodes["w1"]

        def create(name: str, *flags: str) -> None:
            m1.flota("service", "create", "--detach", "--name", name, "--init", "--update-monitor", "0s", *flags)

        def refusal(*words: str) -> str:
            done = m1.exec(["flota", "volume", "move", *words], check=False)
            assert done.returncode
            return done.stderr

        def is_on(node: str) -> bool:
            return swarm.running("db") == swarm.running("reader") == {node: 1}

        m1.flota("node", "update", "--availability", "pause", "w1")
        mounts = ("--mount", "source=data,target=/data", "--mount", "source=wal,target=/wal")
        create("db", *mounts, "busybox", "sh", "-c", WRITER)
        create("reader", "--mount", "source=data,target=/data,readonly", "busybox", "sleep", "9999")
        wait_until(lambda: is_on("m1"), "both run")
        here, there = (node.disk / "flota/volumes" for node in (m1, w1))
        (here / "data/_data/table").write_bytes(table := os.urandom(3 << 20))
        os.chown(here / "wal/_data", 70, 71)
        assert "w1: its availability is pause" in refusal("data", "w1")
        m1.flota("node", "update", "--availability", "active", "w1")

        w1.exec(["sh", "-c", "mkdir -p $0 && mount -t tmpfs -o size=2m none $0", str(there)])
        assert "w1: too little room" in refusal("data", "w1")
        w1.exec(["umount", str(there)])

        [task] = swarm.tasks("db")
        m1.flota("volume", "move", "--detach", "--bwlimit", "500k", "data", "w1")
        part = there / "data.copy/_data/table"
        wait_until(lambda: part.exists() and part.stat().st_size, "a part has arrived")
        m1.flota("volume", "move", "--cancel", "wal")
        assert "failed it was cancelled" in m1.flota("volume", "moves", "--format", "{{.State}} {{.Details}}")
        assert [one.id for one in swarm.tasks("db")] == [task.id]

        assert "Volume data, wal is on w1" in m1.flota("volume", "move", "wal", "w1")
        assert is_on("w1")
        assert (there / "data/_data/table").read_bytes() == table
        assert (there / "wal/_data").stat().st_uid == 70
        assert sorted(os.listdir(here)) == ["data.copy", "wal.copy"]

        assert "runs no tasks" in m1.flota("node", "update", "--availability", "drain", "--wait", "w1")
        assert is_on("m1")
        events = m1.flota("events", "--since", "10m", "--until", "0s", "--filter", "type=volume")
        assert (events.count(" moved "), events.count(" move-failed ")) == (4, 2)
        said = m1.flota("service", "logs", "--raw", "db").split()
        said = sorted(int(word) for word in said if word.isdigit())
        assert said == list(range(1, len(said) + 1))
        assert (here / "data/_data/count").read_text().split()[: len(said)] == list(map(str, said))

        m1.flota("node", "update", "--availability", "drain", "--wait", "m1")
        assert "volume data cannot leave m1: w1: its availability is drain" in m1.flota("doctor", check=False)


@pytest.mark.slow
def test_a_volume_stays_if_the_target_is_unsuitable_fails_the_task_or_dies(make_lab) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        m1, w1 = swarm.lab.nodes["m1"], swarm.lab.nodes["w1"]

        def failure() -> str:
            done = m1.exec(["flota", "volume", "move", "--quiet", "data", "w1"], check=False, timeout=240)
            assert done.returncode
            return done.stderr

        for node in (m1, w1):
            (node.disk / "flota" / node.name).mkdir()
        path = f"{m1.disk.parent}/{{{{.Node.Hostname}}}}/flota/{{{{.Node.Hostname}}}}/settings"
        (m1.disk / "flota/m1/settings").write_text("good")
        mounts = ("--mount", "source=data,target=/data", "--mount", f"type=bind,source={path},target=/settings")
        program = "cat /settings >>/data/starts; grep -q good /settings && exec sleep 9999"
        m1.flota("node", "update", "--availability", "pause", "w1")
        flags = ("--name", "db", "--init", "--restart-condition", "none", "--update-monitor", "10s", *mounts)
        m1.flota("service", "create", "--detach", *flags, "busybox", "sh", "-c", program)
        wait_until(lambda: swarm.running("db") == {"m1": 1}, "it runs")
        m1.flota("node", "update", "--availability", "active", "w1")
        assert "w1: db.1: invalid mount source" in failure()

        (w1.disk / "flota/w1/settings").write_text(" bad ")
        assert "volume data is back on m1: db.1 failed on w1" in failure()
        wait_until(lambda: swarm.running("db") == {"m1": 1}, "it runs again")
        assert (m1.disk / "flota/volumes/data/_data/starts").read_text() == "good bad good"

        def states() -> list[str]:
            return m1.flota("volume", "moves", "--format", "{{.State}}").split()

        (m1.disk / "flota/volumes/data/_data/table").write_bytes(os.urandom(8 << 20))
        [task] = swarm.tasks("db")
        m1.flota("volume", "move", "--detach", "--bwlimit", "500k", "data", "w1")
        part = w1.disk / "flota/volumes/data.copy/_data/table"
        wait_until(lambda: part.exists() and part.stat().st_size, "a part has arrived")
        assert states() != ["failed"]
        swarm.lab.kill("w1")
        wait_until(lambda: states() == ["failed"], "the move has failed")
        assert [running.id for running in swarm.tasks("db")] == [task.id]
