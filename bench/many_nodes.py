"""As many real nodes as this machine carries: `python -m bench.many_nodes [--nodes N] [--boot-gap SECONDS]`.

Three managers and their workers run five tasks a node, with the services of full_swarm.py. After three minutes, the
idle nodes are measured. One service is updated. Then all machines lose power, and boot again in turn. Needs root.
"""

import argparse
import os
import signal
import time
from collections import Counter
from contextlib import closing, suppress

from docker.errors import DockerException

from bench import new_swarm
from bench.full_swarm import REPLICAS, FullSwarm, connect, idle_percents, wait_until
from bench.workload import IDLE_AGE, MANAGERS
from flota.lab import Lab

_TASKS_PER_NODE = 5


def cut_power(lab: Lab, swarm: FullSwarm, boot_gap: float) -> float:
    """Return the seconds from the first boot until every task has a running replacement."""
    before = swarm.running()

    def has_recovered() -> bool:
        with suppress(DockerException, OSError):
            return len(swarm.running().keys() - before.keys()) == len(before)
        return False

    for name in lab.nodes:
        lab.kill(name)
    began = time.monotonic()
    for name in lab.nodes:
        lab.start(name)
        time.sleep(boot_gap)
    wait_until(has_recovered, 2)
    return time.monotonic() - began


def describe_spread(swarm: FullSwarm) -> str:
    counts = Counter(swarm.running().values()).values()
    return f"{sum(counts)} tasks on {len(counts)} nodes, {min(counts)} to {max(counts)} on each"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.many_nodes", description=__doc__.splitlines()[0])
    parser.add_argument("--nodes", type=int, default=24, help="the number of nodes (default 24)")
    parser.add_argument("--boot-gap", type=float, default=2, help="seconds between two boots (default 2)")
    options = parser.parse_args()
    # Treat SIGTERM like Ctrl-C, so that the lab is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        new_swarm.up(f"n{os.getpid()}", MANAGERS, options.nodes - MANAGERS, forked=True) as lab,
        closing(connect(lab.nodes["m1"].environment()["DOCKER_HOST"])) as api,
    ):
        swarm = FullSwarm(lab, api, "busybox:latest")
        deploy = swarm.cost(lambda: swarm.deploy(options.nodes * _TASKS_PER_NODE // REPLICAS - 1))
        swarm.add()
        print(f"deploy: {deploy.seconds:.1f} s; {describe_spread(swarm)}", flush=True)
        time.sleep(IDLE_AGE)
        print(f"idle: {idle_percents([lab])[0]:.0f} % of a core", flush=True)
        print(f"update of one service: {swarm.cost(swarm.update).seconds:.1f} s", flush=True)
        print(f"power cut: {cut_power(lab, swarm, options.boot_gap):.0f} s; {describe_spread(swarm)}")


if __name__ == "__main__":
    main()
