"""Tasks on unreachable nodes, with real daemons and containers (docs/reference/failures.md)."""

import socket
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from flota.base.deadlines import TOLERATED_PAUSE
from flota.v1.types_pb2 import NODE_STATE_DISCONNECTED, NODE_STATE_DOWN
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.storm.faults import suspended


@pytest.mark.slow
def test_tasks_survive_a_partition_and_a_daemon_restart(make_lab) -> None:
    with LabSwarm(make_lab(1, 1)) as swarm:
        lab, m1 = swarm.lab, swarm.lab.nodes["m1"]

        def create(name: str, *flags: str) -> None:
            m1.flota("service", "create", "--detach", "--name", name, "--init", *flags, "busybox", "sleep", "9999")

        def running() -> set[str]:
            return {task.id for name in ("agent", "db") for task in swarm.tasks(name)}

        def errors(name: str) -> str:
            return m1.flota("service", "ps", "--no-trunc", "--format", "{{.Error}}", name)

        create("agent", "--mode", "global")
        create("db", "--constraint", "node.role==worker")
        before = wait_until(lambda: ids if len(ids := running()) == 3 else None, "all run", 60)
        m1.flota("service", "update", "--detach", "--lost-after", "never", "db")
        m1.flota("swarm", "update", "--lost-after", "1s")
        assert "never" in m1.flota("service", "inspect", "--pretty", "db")

        lab.partition(["w1"], ["m1"])
        wait_until(lambda: swarm.nodes()["w1"].status.state == NODE_STATE_DOWN, "w1 is down", 60)
        wait_until(lambda: "the task may still run" in errors("agent"), "the global task is set aside", 60)
        assert "w1 is unreachable: no replacement task until the node is drained or removed" in errors("db")
        assert m1.flota("service", "ls", "--filter", "name=db", "--format", "{{.Replicas}}").strip() == "0/1"
        lab.heal()
        wait_until(lambda: "w1" in swarm.ready() and running() == before, "the same tasks run", 60)
        assert not errors("db").strip()

        lab.upgrade("w1", Path(sys.prefix))
        assert "its daemon stopped in order" in m1.flota("events", "--since", "10m", "--until", "0s")
        assert running() == before
        assert swarm.containers("w1") == 2

        def w1_answers() -> bool:
            with suppress(OSError), socket.create_connection((lab.nodes["w1"].address, 8080), timeout=2):
                return True
            return False

        web = ("--name", "web", "--init", "--publish", "8080:80", "--constraint", "node.role==manager")
        m1.flota("service", "create", "--detach", *web, "busybox", "busybox", "httpd", "-f")
        wait_until(w1_answers, "w1 answers the published port", 60)
        with suspended(swarm, "w1"):
            wait_until(lambda: swarm.nodes()["w1"].status.state == NODE_STATE_DOWN, "w1 is down", 90)
            # Its kernel has answered the leader's probes.
            status = swarm.nodes()["w1"].status
            assert status.since.seconds - status.silent_since.seconds > TOLERATED_PAUSE
            # Once m1 has started a later task, it has also applied the assignment about w1.
            create("later", "--publish", "8081:80", "--constraint", "node.role==manager")
            wait_until(lambda: swarm.running("later").total() == 1, "a later task runs", 60)
            assert w1_answers()


def test_a_node_without_heartbeats_is_not_down_while_other_nodes_reach_its_tasks(make_lab) -> None:
    with LabSwarm(make_lab(1, 2)) as swarm:
        m1 = swarm.lab.nodes["m1"]
        m1.flota("network", "create", "back")
        flags = ("--name", "agent", "--mode", "global", "--network", "back", "--init", "--update-monitor", "1s")
        m1.flota("service", "create", *flags, "busybox", "sleep", "9999")

        def outlasts_its_heartbeats() -> bool:
            swarm.lab.heal()
            wait_until(lambda: "w1" in swarm.ready(), "w1 is ready", 60)
            swarm.lab.partition(["w1"], ["m1"])
            # The connection breaks only after the heartbeats have timed out.
            wait_until(lambda: "w1" not in swarm.ready(), "the connection of w1 breaks", 60)
            return swarm.nodes()["w1"].status.state == NODE_STATE_DISCONNECTED

        # On an overloaded host, w2 may be late as well.
        wait_until(outlasts_its_heartbeats, "w2 vouches for w1", 120)
