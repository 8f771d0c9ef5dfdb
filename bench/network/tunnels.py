"""What the tunnels of a new swarm cost in one private network, compared with clear text.

    python -m bench.network.tunnels [--idle NODES] [--partition SECONDS]

Needs root. Creates a swarm with default settings, and then one with `--no-encrypt-networks`. Measures one TCP stream
between tasks on two nodes, and the time until a ping passes after each of three partitions. With --idle, measures the
processor time and the packets of an idle node instead. Every node runs a task with a published port, which is then
three minutes old.
"""

import argparse
import os
import subprocess
import time
from pathlib import Path

from bench import new_swarm
from bench.network.paths import Way, enter
from bench.network.sites import measure, until_all_answer
from bench.processor import lab_seconds
from bench.workload import IDLE_AGE
from flota.lab import Lab
from tests.cluster.swarm import LabSwarm

# Seconds of an idle measurement.
_IDLE = 25


def start_tasks(lab: Lab) -> Way:
    """Start a task on each node, and return the path from w1 to m1."""
    flota = lab.nodes["m1"].flota
    network_id = flota("network", "create", "plain").strip()
    placed = ("--mode", "global", "--network", "plain", "--publish", "8080:80")
    flota("service", "create", "-q", "--name", "idle", *placed, "busybox", "httpd", "-f", timeout=300)
    with LabSwarm(lab) as swarm:
        names = {node.id: name for name, node in swarm.nodes().items()}
        tasks = {names[task.node_id]: task for task in swarm.tasks("idle")}
    client, server = (f"{lab.nodes[node].run_directory}/flota/netns/{tasks[node].id}" for node in ("w1", "m1"))
    [address] = [one.addresses[0] for one in tasks["m1"].networks if one.network_id == network_id]
    return Way("stream", client, server, address.partition("/")[0])


def recovery(lab: Lab, way: Way, seconds: float) -> float:
    """Return the seconds from the end of a partition until a ping passes. The pings continue throughout."""
    lab.partition(["w1"], ["m1"])
    command = [*enter(way.client), "busybox", "ping", "-i", "0.1", way.address]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as ping:
        assert ping.stdout is not None
        time.sleep(seconds)
        lab.heal()
        began = time.monotonic()
        next(line for line in ping.stdout if b"bytes from" in line)
        ping.kill()
        return time.monotonic() - began


def idle(lab: Lab) -> str:
    """Describe the mean work of the idle workers."""
    workers = [node for name, node in lab.nodes.items() if name.startswith("w")]

    def totals() -> tuple[float, int]:
        seconds = lab_seconds(lab, [node.name for node in workers])
        lines = (line for node in workers for line in Path(f"/proc/{node.pid}/net/dev").read_text().splitlines())
        return seconds, sum(int(line.split()[10]) for line in lines if line.split()[0] == "eth0:")

    time.sleep(IDLE_AGE)
    before = totals()
    time.sleep(_IDLE)
    seconds, packets = ((new - old) / len(workers) / _IDLE for old, new in zip(before, totals(), strict=True))
    return f"{60 * seconds:.2f} CPU seconds a minute, {packets:.1f} packets sent a second, for each worker"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--idle", type=int, metavar="NODES", help="measure an idle swarm of this size")
    parser.add_argument("--partition", type=float, default=20, help="the seconds of a partition (default 20)")
    options = parser.parse_args()
    for name, init_options in new_swarm.OPTIONS.items():
        with new_swarm.up(f"b{os.getpid()}", 1, (options.idle or 2) - 1, options=init_options, forked=True) as lab:
            # A partition must not replace the tasks.
            lab.nodes["m1"].flota("swarm", "update", "--lost-after", "never")
            way = start_tasks(lab)
            until_all_answer([way])
            if options.idle:
                print(f"{name}: {idle(lab)}", flush=True)
                continue
            times = ", ".join(f"{recovery(lab, way, options.partition):.1f}" for _ in range(3))
            print(f"{name}: {measure([way])['stream_mbit_s']:.0f} Mbit/s; after a partition: {times} s", flush=True)
    print(f"{os.cpu_count()} processors, load {', '.join(f'{value:.1f}' for value in os.getloadavg())}")


if __name__ == "__main__":
    main()
