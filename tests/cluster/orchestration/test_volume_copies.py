"""Copies, leases and promotions with real daemons and containers (docs/reference/volume-copies.md)."""

import json
import os
import tempfile
from itertools import groupby
from pathlib import Path

from tests.cluster.shared_folders import unbound_source
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.storm.faults import suspended

# Each number goes into the log first, and then into the data.
COUNTER = """
n=$(tail -n 1 /log/numbers 2>/dev/null); echo "found ${n:-0} $(tail -n 1 /data/numbers 2>/dev/null)" >>/share/starts
while :; do n=$((n + 1)); echo $n >>/log/numbers; echo $n >>/data/numbers; echo $NODE >>/share/counter; sleep 0.05; done
"""
WRITER = "while :; do echo $NODE >>/data/writer; sleep 0.05; done"


def test_a_copy_is_promoted_when_the_home_is_lost_during_a_move_to_it(make_lab) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        lab, m1 = swarm.lab, swarm.lab.nodes["m1"]
        here, there = (lab.nodes[name].disk / "flota/volumes" for name in ("w1", "m1"))
        m1.flota("node", "update", "--availability", "pause", "m1")
        # With every=1h, only the first sync cycle runs.
        mount = "--mount=source=data,target=/data,copies=2,every=1h,pause=10s,on-loss=copy,lease=5s"
        m1.flota("service", "create", "--name", "db", "--restart-delay", "0s", mount, "busybox", "sleep", "9999")
        (here / "data/_data/table").write_text("whole")
        m1.flota("node", "update", "--availability", "active", "m1")
        wait_until(lambda: "m1 " in m1.flota("volume", "ls", "--format", "{{.Copies}}"), "a copy", 60, 0.5)

        (here / "data/_data/table").write_bytes(os.urandom(16 << 20))
        m1.flota("volume", "move", "--detach", "--bwlimit", "500k", "data", "m1")
        arriving = there / "data.copy/incoming/_data/table"
        wait_until(lambda: arriving.exists() and arriving.stat().st_size > 5, "a part has arrived", 60)
        lab.kill("w1")
        wait_until(lambda: swarm.running("db")["m1"], "it goes on", 60)
        assert (there / "data/_data/table").read_text() == "whole"
        assert not list(there.glob("*/incoming"))


def test_writers_fail_over_to_their_copies_when_their_node_stalls(make_lab) -> None:
    # The lab's nodes see /var/tmp. The tasks still write to the directory while it is removed.
    directory = tempfile.TemporaryDirectory(dir="/var/tmp", ignore_cleanup_errors=True)
    with directory as folder, LabSwarm(make_lab(1, 1)) as swarm:
        lab, m1, share = swarm.lab, swarm.lab.nodes["m1"], Path(folder)
        volumes = lab.nodes["w1"].disk / "flota/volumes"

        def create(name: str, script: str, *mounts: str) -> None:
            flags = ["--detach", "--name", name, "--env", "NODE={{.Node.Hostname}}", "--restart-delay", "0s"]
            m1.flota("service", "create", *flags, *(f"--mount={one}" for one in mounts), "busybox", "sh", "-c", script)

        def inspected(name: str) -> dict:
            return json.loads(m1.flota("volume", "inspect", "--node", "m1", name))[0]

        def listed() -> dict[str, str]:
            lines = m1.flota("volume", "ls", "--format", "{{.Name}}={{.Home}} {{.Copies}}").splitlines()
            return dict(line.split("=") for line in lines)

        def turns(file: str) -> list[str]:
            return [node for node, _ in groupby((share / file).read_text().split())]

        m1.flota("node", "update", "--availability", "pause", "m1")
        copied = "copies=2,pause=10s"
        both = [f"source={name},target=/{name},{copied},every=2s,on-loss=copy,lease=5s" for name in ("data", "log")]
        create("counter", COUNTER, *both, f"type=bind,source={unbound_source(share)},target=/share")
        options = f"volume-opt=type=none,volume-opt=o=bind,volume-opt=device={share}"
        create("shared", WRITER, f"source=shared,target=/data,lease=5s,{options}")
        create("manual", WRITER, f"source=manual,target=/data,{copied},every=10s")
        wait_until(lambda: all(swarm.running(name) for name in ("counter", "shared", "manual")), "all run", 60)
        m1.flota("node", "update", "--availability", "active", "m1")
        wait_until(lambda: all(listed()[name].startswith("w1 m1 ") for name in ("data", "manual")), "copies", 60)
        refused = m1.exec(["flota", "volume", "promote", "manual"], check=False)
        assert "the home w1 of volume manual is not lost" in refused.stderr
        written = int((volumes / "log/_data/numbers").read_text().split()[-1])
        marked = json.loads((volumes / "log/volume.json").read_text())["serial"]

        def has_later_round() -> bool:
            now = json.loads((volumes / "log/volume.json").read_text())["serial"]
            rounds.add(now)
            return len(rounds) > 3

        rounds = {marked}
        wait_until(has_later_round, "a round that began after that is recorded", 60)

        with suspended(swarm, "w1"):
            wait_until(lambda: swarm.running("counter")["m1"] and swarm.running("shared")["m1"], "successors", 120)
            assert "would go on from the copy on m1, which is" in m1.flota("volume", "promote", "--dry-run", "manual")
            assert not swarm.running("manual")["m1"]
            done = m1.exec(["flota", "volume", "promote", "manual"])
            assert "manual goes on from the copy on m1" in done.stdout
            assert "the task on w1 has no lease" in done.stderr
            wait_until(lambda: swarm.running("manual")["m1"], "it goes on", 60)
            assert turns("counter") == turns("writer") == ["w1", "m1"]
        _, in_log, in_data = (share / "starts").read_text().splitlines()[-1].split()
        assert int(in_log) >= written
        assert int(in_log) - int(in_data) in (0, 1)
        assert inspected("data")["Home"]["Epoch"] == 2

        wait_until(lambda: {"data.diverged-1", "log.diverged-1", "manual.diverged-1"} <= set(listed()), "set aside", 60)
        assert int((volumes / "log.diverged-1/_data/numbers").read_text().split()[-1]) > int(in_log)
        wait_until(lambda: listed()["data"].startswith("m1 w1 "), "the former home has a copy", 60)
        events = m1.flota("events", "--since", "10m", "--until", "0s", "--filter", "type=volume")
        assert "volume promote" in events
        assert "volume set-aside" in events
