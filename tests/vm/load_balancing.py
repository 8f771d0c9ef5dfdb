"""Compares flota's virtual addresses and routing mesh with Docker Swarm's, which need a kernel with IPVS.

Each swarm has two stock machines of its own, a client task on the manager and a server task on the worker. The machines
are emulated, so only ratios are printed. The story fails only if a path does not work.
"""

import json
import os
import statistics
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.vm.debian import ROOT, Transcript, package, run
from tests.vm.machines import IN_NETWORK, Machines
from tests.vm.stock import form, prepare, step
from tests.vm.stock_checks import until
from tests.vm.stock_machines import StockMachine, booted, make_disks, stock_tree

ROUNDS, SECONDS = 7, 1
TRAFFIC = ROOT / "bench/network/traffic.py"
FIGURES = {"gbit_s": "throughput", "round_trip_us": "round trip", "connections_s": "connections a second"}
# Each path has its own port, so that its connections never meet another path's in TIME-WAIT.
TASK, VIRTUAL, THERE, ACROSS = range(9000, 9004)
NETWORK = "network create --driver overlay --subnet 10.77.0.0/24 bench"
SERVICE = "service create --detach --no-resolve-image --network bench"
CLIENT = f"{SERVICE} --name client --constraint node.role==manager"
SERVER = f"{SERVICE} --name server --constraint node.role==worker -p {THERE}:{THERE} -p {ACROSS}:{ACROSS}"
IDLE = "sleep 86400"

# A path's name → a function that measures one round, and returns the output of traffic.py.
type Paths = dict[str, Callable[[], str]]


def load_balancing(transcript: Transcript) -> None:
    tree, file = prepare("trixie", package)
    with (
        Machines([]) as machines,
        pair(("m1", "w1"), tree, file, machines.where / "flota") as ours,
        pair(("m2", "m3"), stock_tree("trixie", "docker.io", "docker-cli"), None, machines.where / "docker") as theirs,
    ):
        with step(transcript, "flota and Docker each form a swarm, and start two tasks."):
            start_flota(ours[0], ours[1], machines.where)
            start_docker(*theirs)
            flota, docker = paths(*ours), paths(*theirs)
        with step(transcript, f"flota relative to {theirs[0].sh('dockerd --version')}, on emulated machines."):
            compare(transcript, flota, docker)


@contextmanager
def pair(names: Sequence[str], tree: Path, file: Path | None, where: Path) -> Iterator[list[StockMachine]]:
    """Run machines that have traffic.py, and whose packets are not recorded."""
    where.mkdir()
    make_disks(tree, file, {"traffic.py": TRAFFIC.read_text()}, where)
    for name in names:
        StockMachine(name, where).packets.symlink_to(os.devnull)
    with booted(names, tree, where) as nodes:
        yield nodes


def start_flota(manager: StockMachine, worker: StockMachine, where: Path) -> None:
    form([manager, worker], "worker", where / "busybox.tar")
    # Docker sends clear text.
    manager.flota("swarm update --node-tunnels required")
    for line in (NETWORK, f"{CLIENT} busybox {IDLE}", f"{SERVER} busybox {IDLE}"):
        manager.flota(line)


def start_docker(manager: StockMachine, worker: StockMachine) -> None:
    # Docker does not try to pull an image that is given by its ID.
    load = "systemctl start docker; dpkg-deb --fsys-tarfile /pool/busybox-static_*.deb | docker import -"
    client, server = (node.sh(load) for node in (manager, worker))
    manager.sh(f"docker swarm init --advertise-addr {manager.address} --dispatcher-heartbeat 30s")
    worker.sh(f"docker swarm join --token {manager.sh('docker swarm join-token --quiet worker')} {manager.address}")
    for line in (NETWORK, f"{CLIENT} {client} busybox {IDLE}", f"{SERVER} {server} busybox {IDLE}"):
        manager.sh(f"docker {line}")


def paths(manager: StockMachine, worker: StockMachine) -> Paths:
    """Start the servers in the network namespace of the worker's task, and wait until every path works."""
    client, server = in_task(manager), in_task(worker)
    for port in (TASK, VIRTUAL, THERE, ACROSS):
        worker.sh(f"systemd-run {server} python3 -IS /traffic.py serve {port}")

    def from_task(name: str, port: int) -> Callable[[], str]:
        lookup = f"{client} busybox nslookup -type=a {name}. 127.0.0.11 | grep -o '10[.]77[.].*'"
        until(f"{name} has an address", partial(manager.sh, lookup))
        command = f"timeout 60 {client} python3 -IS /traffic.py measure {manager.sh(lookup)} {port} {SECONDS}"
        return partial(manager.sh, command)

    def from_outside(node: StockMachine, port: int) -> Callable[[], str]:
        command = (sys.executable, "-IS", str(TRAFFIC), "measure", node.address, str(port), str(SECONDS))
        return partial(run, *IN_NETWORK, "timeout", "60", *command)

    found = {
        "a task's address": from_task("tasks.server", TASK),
        "a virtual address": from_task("server", VIRTUAL),
        "a published port, at the task's node": from_outside(worker, THERE),
        "a published port, at another node": from_outside(manager, ACROSS),
    }
    for name, measure in found.items():
        until(f"{name} answers", measure)
    return found


def in_task(node: StockMachine) -> str:
    """Wait for the node's task, and return the command that enters its network namespace."""
    find = partial(node.sh, f"pgrep -fx '(busybox )?{IDLE}'")
    until(f"the task on {node.name} runs", find)
    return f"nsenter --net --target {find()}"


def compare(transcript: Transcript, flota: Paths, docker: Paths) -> None:
    """Print the median and the range of each figure's ratio. The swarms take turns to go first."""
    for name in flota:
        rounds = []
        for number in range(ROUNDS):
            order = -1 if number % 2 else 1
            rounds.append([json.loads(swarm[name]()) for swarm in (flota, docker)[::order]][::order])
        for figure, title in FIGURES.items():
            ratios = [ours[figure] / theirs[figure] for ours, theirs in rounds]
            transcript.say(
                f"  {name}: {title} {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
            )
