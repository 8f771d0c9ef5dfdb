"""Docker's client and flota's follow logs, events and statistics while the leader dies."""

import os
import subprocess
import sys
from contextlib import ExitStack

from tests.cluster.failover.stages import Stage
from tests.cluster.waiting import wait_until


def logs_events_and_stats_continue(swarm, folder):
    m2 = swarm.lab.nodes["m2"]
    counting = ("busybox", "sh", "-c", "n=0; while echo $n; do n=$((n + 1)); sleep 0.5; done")
    for name, node in (("counter", "w1"), ("lost", "m1")):
        m2.flota("service", "create", "--name", name, "--init", "--constraint", f"node.hostname=={node}", *counting)
    commands = {
        "logs": ["docker", "service", "logs", "--follow", "--raw", "counter"],
        "lost": ["docker", "service", "logs", "--follow", "lost"],
        "events": ["docker", "events", "--since=1h", "--filter=service=counter", "--format={{.Action}}"],
        "stats": [sys.executable, "-m", "flota.cli", "stats", "--format={{.Name}}"],
    }

    def lines(name):
        return (folder / f"{name}.out").read_text().split("\n")[:-1]

    with ExitStack() as stack:
        for name, argv in commands.items():
            output = stack.enter_context((folder / f"{name}.out").open("w"))
            client = subprocess.Popen(argv, stdout=output, stderr=output, env=os.environ | m2.environment())
            stack.enter_context(client)
            stack.callback(client.kill)
        wait_until(lambda: all(map(lines, commands)) and "lost.1" in lines("stats"), "each client has output", 120)

        yield Stage.KILLED
        m2.flota("service", "update", "-d", "--label-add", "leader=next", "counter")
        wait_until(lambda: "update" in lines("events"), "the event", 120)
        wait_until(lambda: "Warning: node m1" in lines("lost")[-1], "the lost node is named", 120)
        logged, sampled = len(lines("logs")), len(lines("stats"))
        wait_until(lambda: lines("logs")[logged:] and "counter.1" in lines("stats")[sampled:], "more output", 120)
        numbers = lines("logs")
        assert numbers == [str(number) for number in range(len(numbers))]
        assert lines("events").count("create") == 1
        assert "lost.1" not in lines("stats")[sampled:]
    m2.flota("service", "rm", "counter", "lost")
