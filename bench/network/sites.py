"""Throughput between tasks of a multi-site swarm, compared with plain WireGuard.

    python -m bench.network.sites [--json]

Needs root. Creates and removes a lab with a public node, a node behind a 1:1 NAT, and two nodes behind home routers.
Each row is the median of interleaved rounds of one TCP stream from the first home node:

    wireguard     to the public node over wireguard-go, set up as wg-quick does
    home_public   from task to task on the same path
    encrypted     the same on an encrypted network
    home_nat      to a task on the node behind the NAT
    home_home     to a task on the other home node, through the relay

All nodes share this machine's CPUs, so their heartbeats are 5 s apart. Before the measurement, every task must reach
every other task, both before and after the first home router changes its address.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import time
from functools import partial
from itertools import permutations

from bench import new_swarm
from bench.network.overlay import PLAIN_MTU, PLAIN_PORT
from bench.network.paths import Way, enter, ratio, serving
from flota.lab import Lab, cgroups, layout, machine
from tests.cluster.overlay.machines import run
from tests.cluster.swarm import LabSwarm

ROUNDS = 5
SECONDS = 2
_TIMEOUT = 60
_SINK = """
import socket
server = socket.create_server(("", 9000)); print("ready", flush=True)
c, _ = server.accept(); b = bytearray(1 << 20)
while c.recv_into(b): pass
c.sendall(b"x")
"""
_STREAM = f"""
import socket, sys, time
d = bytes(1 << 18); sent = 0
c = socket.create_connection((sys.argv[1], 9000), 30); begin = time.perf_counter()
while time.perf_counter() < begin + {SECONDS}: c.sendall(d); sent += len(d)
c.shutdown(1); c.recv(1); print(sent * 8 / (time.perf_counter() - begin) / 1e6)
"""


def plain_wireguard(lab: Lab) -> Way:
    """Set up a WireGuard tunnel without flota. Its processes exit with the lab."""
    home, public = lab.nodes["w2"], lab.nodes["m1"]
    private = [run("wg", "genkey").strip() for _ in range(2)]
    keys = [home.exec(["wg", "pubkey"], input=key).stdout.strip() for key in private]
    for number, node in enumerate((home, public)):
        command = machine.entering(node.pid, ["wireguard-go", "wg0"])
        # Use the lab's cgroup, as flota does: on a busy machine, processes outside it get a different CPU share.
        cgroups.make(group := f"{layout.cgroup(lab.name, node.name)}/plain")
        # wireguard-go daemonizes once its socket is listening.
        subprocess.run(
            command,
            check=True,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            preexec_fn=partial(cgroups.enter, group),
        )
        (node.run_directory / "wg0.key").write_text(private[number])
        endpoint = f"endpoint {public.address}:{PLAIN_PORT}" if node is home else ""
        script = (
            f"wg set wg0 listen-port {PLAIN_PORT} private-key /run/wg0.key peer {keys[1 - number]} {endpoint}"
            f" allowed-ips 192.0.2.{2 - number}/32; ip address add 192.0.2.{1 + number}/24 dev wg0;"
            f" ip link set mtu {PLAIN_MTU} up dev wg0"
        )
        node.exec(["sh", "-ec", script])
    return Way("wireguard", f"/proc/{home.pid}/ns/net", f"/proc/{public.pid}/ns/net", "192.0.2.2")


def overlay_ways(lab: Lab) -> tuple[list[Way], list[Way]]:
    """Start a task on each node. Returns the paths to measure, and the paths between all pairs of tasks."""
    flota = lab.nodes["m1"].flota
    networks = [flota("network", "create", *options).strip() for options in (["plain"], ["-o", "encrypted", "secret"])]
    on_both = ("--network", "plain", "--network", "secret")
    flota("service", "create", "-q", "--name", "idle", "--mode", "global", *on_both, "busybox", "sleep", "3600")
    with LabSwarm(lab) as swarm:
        names = {node.id: name for name, node in swarm.nodes().items()}
        tasks = {names[task.node_id]: task for task in swarm.tasks("idle")}

    def way(name: str, to: str, network_id: str, start: str = "w2") -> Way:
        client, server = (f"{lab.nodes[node].run_directory}/flota/netns/{tasks[node].id}" for node in (start, to))
        [address] = [one.addresses[0] for one in tasks[to].networks if one.network_id == network_id]
        return Way(name, client, server, address.partition("/")[0])

    plain, secret = networks
    measured = [
        way("home_public", "m1", plain),
        way("home_nat", "w1", plain),
        way("home_home", "w3", plain),
        way("encrypted", "m1", secret),
    ]
    return measured, [way(f"{a} → {b}", b, one, a) for a, b in permutations(tasks, 2) for one in networks]


def until_all_answer(ways: list[Way]) -> float:
    """Return the seconds until a ping has been answered on every path."""
    begin = time.monotonic()
    while ways:
        assert time.monotonic() - begin < _TIMEOUT, f"no answer: {', '.join(way.name for way in ways)}"
        commands = ([*enter(way.client), "busybox", "ping", "-c", "1", "-W", "1", way.address] for way in ways)
        pings = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
        ways = [way for way, ping in zip(ways, pings, strict=True) if ping.wait()]
    return time.monotonic() - begin


def measure(ways: list[Way]) -> dict[str, float]:
    """Return each path's throughput in Mbit/s, and its ratio to the first path."""
    found: dict[str, list[float]] = {way.name: [] for way in ways}
    for number in range(ROUNDS):
        for way in ways[:: -1 if number % 2 else 1]:
            with serving(way.server, sys.executable, "-S", "-c", _SINK, ready="ready"):
                found[way.name].append(float(run(*enter(way.client), sys.executable, "-S", "-c", _STREAM, way.address)))
    rows = {f"{name}_mbit_s": statistics.median(rounds) for name, rounds in found.items()}
    return rows | {f"{way.name}_to_wireguard": ratio(found, way.name, ways[0].name) for way in ways[1:]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments = parser.parse_args()
    sites = ["nat=w1", "home=w2", "home=w3"]
    with new_swarm.up(
        f"b{os.getpid()}", 1, 3, sites=sites, options=["--dispatcher-heartbeat", "5s"], forked=True
    ) as lab:
        measured, all_ways = overlay_ways(lab)
        until_all_answer(all_ways)
        lab.renumber("w2")
        rows = {"paths": len(all_ways), "new_router_address_s": until_all_answer(all_ways)}
        rows |= measure([plain_wireguard(lab), *measured])
    if arguments.json:
        print(json.dumps(rows))
        return
    for name, value in rows.items():
        print(f"{name:26} {value:10.2f}")
    print(f"{os.cpu_count()} processors, load {', '.join(f'{value:.1f}' for value in os.getloadavg())}")


if __name__ == "__main__":
    main()
