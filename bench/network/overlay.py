"""Speed of the overlay network. Needs root; creates and removes its own namespaces.

    python -m bench.network.overlay [--json]

The rows measure:
- The time to attach and detach a task (per task, with 50 on one node).
- The time for a node to apply 1,000 endpoints of one service, with and without 20 local tasks that use its virtual IP,
  and the time to remove one endpoint with those tasks.
- DNS from within a container: answers per second (eight concurrent queries) and latency at 5,000 queries per second. A
  plain echo server's latency is the baseline.

A table has the figures of traffic.py on these paths between two nodes:
- "task", "vip": from a task to another task's address, and to its virtual IP. With "_1000", the network has 1,000
  services.
- "bare", "limit", "docker": the underlay, a hand-made VXLAN without firewall or connection tracking, and Docker Swarm's
  overlay.
- "encrypted", "tunnel", "wireguard": an encrypted network, its tunnel alone, and wireguard-go with wg-quick's settings.

GOALS lists the goals. Throughput goals are ratios within one run, because absolute figures mean little on a busy
machine.

The table has the medians of 21 rounds, each of which measures all paths, one connection at a time. Ratios are taken
within a round. Processor time includes the client and the server, and is precise to about 5 %. Docker runs only the
measured services; flota's additional services have endpoints, but no containers. In `perf record -a -g`, connection
tracking, rules and route lookups take 16 % of the time between tasks, and 27 % through another node's published port.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from bench.network.docker_network import docker_paths
from bench.network.paths import (
    PORT,
    SERVICES,
    Way,
    compare,
    enter,
    large_network,
    other_services,
    plain_vxlan,
    show,
    summary,
)
from flota.overlay.desired.tunnel_keys import tunnel_address
from flota.v1.dispatcher_pb2 import NetworkService
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Driver
from tests.cluster.overlay.machines import Machines, Node, network, peer, removal, run, task, update

TASKS = 50
ASKERS = 20
ENDPOINTS = 1000
DNS_SECONDS = 2
DNS_RATE = 5000
ROUNDS = 7
# Row name → (comparison, goal).
GOALS = {
    "task_to_limit": ("≥", 0.95),
    "task_to_docker": ("≥", 1.0),
    "vip_1000_to_vip": ("≥", 0.95),
    "vip_to_task": ("≥", 0.95),
    "vip_adds_us": ("≤", 30.0),
    "encrypted_to_wireguard": ("≥", 0.9),
    "endpoints_1000_ms": ("≤", 300.0),
    "endpoints_20_tasks_ms": ("≤", 300.0),
    "withdrawn_20_tasks_ms": ("≤", 200.0),
    "dns_answers_s": ("≥", 5000.0),
    "dns_p99_ms": ("≤", 5.0),
}
RATIOS = (
    ("limit", "bare"),
    ("task", "limit"),
    ("docker", "limit"),
    ("task", "docker"),
    ("vip", "task"),
    ("task_1000", "task"),
    ("vip_1000", "vip"),
    ("encrypted", "wireguard"),
    ("encrypted", "tunnel"),
)
VIRTUAL = "10.90.0.200"
CROWD_VIRTUAL = "10.90.1.201/24"
# wg-quick subtracts 80 bytes from the MTU of the route to the peer, for either IP version.
PLAIN_MTU = 1500 - 80
PLAIN_PORT = 51900

_DNS = """
import socket, time
from dnslib import DNSRecord
query = bytes(DNSRecord.question("many").pack())
sockets = []
for _ in range(8):
    s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.connect(("127.0.0.11", 53)); s.settimeout(2)
    sockets.append(s)
count = 0
end = time.perf_counter() + SECONDS
while time.perf_counter() < end:
    for s in sockets: s.send(query)
    for s in sockets: s.recv(4096)
    count += len(sockets)
print(count / SECONDS)
"""
_DATAGRAM_ECHO = """
import socket
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
s.bind(("127.0.0.1", 5300)); print("ready", flush=True)
while True: s.sendto(*s.recvfrom(4096))
"""
# Sends queries at fixed times, whether earlier ones were answered or not; latencies count from the scheduled time.
_DNS_PACED = """
import select, socket, time
from dnslib import DNSRecord
query = bytes(DNSRecord.question("many").pack())[2:]
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
s.connect(ADDRESS); s.setblocking(False)
total, due, times, sent = RATE * SECONDS, {}, [], 0
begin = time.perf_counter()
while len(times) < total and time.perf_counter() < begin + SECONDS + 5:
    while sent < total and begin + sent / RATE <= time.perf_counter():
        due[sent & 0xFFFF] = begin + sent / RATE
        s.send((sent & 0xFFFF).to_bytes(2, "big") + query); sent += 1
    try:
        while True:
            answer = s.recv(4096); times.append(time.perf_counter() - due[int.from_bytes(answer[:2], "big")])
    except BlockingIOError:
        select.select([s], [], [], max(0.0, begin + sent / RATE - time.perf_counter()) if sent < total else 0.1)
times.sort()
print(times[len(times) // 2] * 1e3, times[len(times) * 99 // 100] * 1e3, 100 * (total - len(times)) / total)
"""


def data_path(machines: Machines) -> dict[str, dict[str, float]]:
    """Measure all paths, on four new nodes."""
    a, b, c, d = machines.nodes
    with plain_vxlan(machines) as (hosts, tasks), docker_paths() as (docker, _), plain_wireguard(a, b) as address:
        rounds = compare(
            Way("bare", hosts[0].netns, hosts[1].netns, hosts[1].address),
            Way("limit", tasks[0].netns, tasks[1].netns, tasks[1].address),
            docker,
            *between_tasks(a, b, 1),
            *between_tasks(c, d, SERVICES),
            Way("wireguard", f"/run/netns/{a.name}", f"/run/netns/{b.name}", address),
            *encrypted(a, b),
        )
    return summary(rounds, *RATIOS)


def between_tasks(a: Node, b: Node, services: int) -> list[Way]:
    """Start a task on each node, and return the paths to the second one's own address and to its virtual IP."""
    place, suffix = large_network(), f"_{services}" if services > 1 else ""
    here, there = task("here", "here", 1, (place, "10.90.0.2/16")), task("there", "there", 1, (place, "10.90.0.3/16"))
    service = NetworkService(
        network_id=place.id, service_id=there.service_id, service_name="there", virtual_ip=f"{VIRTUAL}/16"
    )
    changes = [update(place), update(service), update(peer(here, a, place)), update(peer(there, b, place))]
    for node, other in ((a, b), (b, a)):
        node.apply(*changes, *map(update, other_services(place, other, services - 1)), complete=True)
    client, server = (node.attach(one)["sandboxes"][0]["netns"] for node, one in ((a, here), (b, there)))
    return [Way(f"task{suffix}", client, server, "10.90.0.3"), Way(f"vip{suffix}", client, server, VIRTUAL, PORT + 1)]


def control_path(a: Node, b: Node) -> dict[str, float]:
    """Measure changes of tasks and endpoints, and DNS, on two new nodes."""
    rows: dict[str, float] = {}
    place = network(1, "bench")
    here, there = task("here", "here", 1, (place, "10.90.1.2/24")), task("there", "there", 1, (place, "10.90.1.3/24"))
    peers = [update(place), update(peer(here, a, place)), update(peer(there, b, place))]
    for node in (a, b):
        node.apply(*peers, complete=True)
    a.attach(here)
    b.attach(there)

    many = [task(f"many{number}", "many", number, (place, f"10.90.1.{10 + number}/24")) for number in range(TASKS)]
    attach, detach = [], []
    for _ in range(ROUNDS):
        attach.append(float(a.attach(*many)["seconds"]))
        detach.append(float(a.call("detach", tasks=[one.id for one in many])["seconds"]))
    rows["attach_ms"] = statistics.median(attach) / TASKS * 1e3
    rows["detach_ms"] = statistics.median(detach) / TASKS * 1e3

    crowd = [
        task(f"crowd{number}", "crowd", number, (place, f"10.91.{number // 250}.{1 + number % 250}/16"))
        for number in range(ENDPOINTS)
    ]
    rows["endpoints_1000_ms"] = a.apply(*(update(peer(one, b, place)) for one in crowd)) * 1e3
    virtual = NetworkService(
        network_id=place.id, service_id=crowd[0].service_id, service_name="crowd", virtual_ip=CROWD_VIRTUAL
    )
    a.apply(*(removal(peer(one, b, place)) for one in crowd))
    a.attach(*many[:ASKERS])
    rows["endpoints_20_tasks_ms"] = a.apply(update(virtual), *(update(peer(one, b, place)) for one in crowd)) * 1e3
    rows["withdrawn_20_tasks_ms"] = statistics.median(
        a.withdraw(removal(peer(one, b, place))) * 1e3 for one in crowd[:ROUNDS]
    )
    a.call("detach", tasks=[one.id for one in many[:ASKERS]])
    a.apply(removal(virtual))
    a.apply(*(update(peer(one, b, place)) for one in many[:5]))
    return rows | dns(a, here)


def dns(node: Node, asker: Task) -> dict[str, float]:
    """Measure the peak DNS answers per second, and the latency (ms) and loss (%) at DNS_RATE, as medians of rounds."""
    most, answers, echoes = [], [], []
    echo = node.background(asker, _DATAGRAM_ECHO)
    try:
        for _ in range(ROUNDS):
            most.append(float(node.python(asker, _DNS.replace("SECONDS", str(DNS_SECONDS)))))
            answers.append(paced(node, asker, ("127.0.0.11", 53)))
            echoes.append(paced(node, asker, ("127.0.0.1", 5300)))
    finally:
        echo.kill()
        echo.wait()
    middle, slow, lost = map(statistics.median, zip(*answers, strict=True))
    return {
        "dns_answers_s": statistics.median(most),
        "dns_p50_ms": middle,
        "dns_p99_ms": slow,
        "dns_lost_%": lost,
        "echo_p99_ms": statistics.median(one[1] for one in echoes),
    }


def paced(node: Node, asker: Task, server: tuple[str, int]) -> list[float]:
    """p50 and p99 (ms) of queries at DNS_RATE, and losses in per cent."""
    program = _DNS_PACED.replace("SECONDS", str(DNS_SECONDS)).replace("RATE", str(DNS_RATE))
    return [float(word) for word in node.python(asker, program.replace("ADDRESS", repr(server))).split()]


def encrypted(a: Node, b: Node) -> list[Way]:
    """Create an encrypted network. Returns the paths through its WireGuard tunnel alone, and between its tasks."""
    place = network(2, "secret", driver=Driver(name="overlay", options={"encrypted": ""}))
    tasks = [task(f"secret{number}", "secret", number, (place, f"10.90.2.{1 + number}/24")) for number in (1, 2)]
    for node in (a, b):
        node.apply(update(place), *(update(peer(one, at, place)) for one, at in zip(tasks, (a, b), strict=True)))
    for node, one in zip((a, b), tasks, strict=True):
        node.attach(one)
    while not a.pings(tasks[0], "10.90.2.3"):
        pass
    tunnels = [f"{node.run_directory}/tunnels/netns" for node in (a, b)]
    inner = [f"{node.run_directory}/netns/{one.id}" for node, one in zip((a, b), tasks, strict=True)]
    return [
        Way("tunnel", tunnels[0], tunnels[1], tunnel_address(b.address, b.keys()[-1].generation)),
        Way("encrypted", inner[0], inner[1], "10.90.2.3"),
    ]


@contextmanager
def plain_wireguard(a: Node, b: Node) -> Iterator[str]:
    """Set up wireguard-go between two nodes as wg-quick does, without flota. Yields the tunnel address of `b`."""
    private = [run("wg", "genkey").strip() for _ in range(2)]
    public = [subprocess.run(["wg", "pubkey"], input=key, capture_output=True, text=True).stdout for key in private]
    with ExitStack() as stack:
        for number, node in enumerate((a, b)):
            device, far = f"fb{number}-{os.getpid()}"[:15], 1 - number
            command = [*enter(f"/run/netns/{node.name}"), "wireguard-go", "--foreground", device]
            quiet = {**os.environ, "LOG_LEVEL": "error"}
            nowhere = subprocess.DEVNULL
            daemon = subprocess.Popen(command, env=quiet, stdout=nowhere, stderr=nowhere, start_new_session=True)
            stack.callback(daemon.wait)
            stack.callback(daemon.terminate)
            key = node.run_directory / "bench.key"
            stack.callback(key.unlink)
            key.write_text(private[number])
            key.chmod(0o600)
            while not Path(f"/var/run/wireguard/{device}.sock").exists():
                assert daemon.poll() is None
                time.sleep(0.01)
            endpoint = f"{(a, b)[far].address}:{PLAIN_PORT}"
            node.sh(
                f"wg set {device} listen-port {PLAIN_PORT} private-key {key}"
                f" peer {public[far].strip()} endpoint {endpoint} allowed-ips 10.99.0.{far + 1}/32"
                f" && ip address add 10.99.0.{number + 1}/24 dev {device}"
                f" && ip link set mtu {PLAIN_MTU} up dev {device}"
            )
        # The first packet waits for the handshake.
        a.sh("busybox ping -c 1 -W 10 10.99.0.2")
        yield "10.99.0.2"


def verdict(name: str, value: float) -> str:
    """Compare a row with its goal."""
    if name not in GOALS:
        return ""
    sign, goal = GOALS[name]
    return f"{sign} {goal:g}   {'met' if (value >= goal) == (sign == '≥') or value == goal else 'missed'}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    arguments = parser.parse_args()
    with closing(Machines(Path(tempfile.mkdtemp(prefix="flota-bench-")), 2)) as machines:
        rows = control_path(*machines.nodes)
    with closing(Machines(Path(tempfile.mkdtemp(prefix="flota-bench-")), 4)) as machines:
        paths = data_path(machines)
    rows |= {f"{one}_to_{other}": paths[f"{one} / {other}"]["gbit_s"] for one, other in RATIOS}
    rows["vip_adds_us"] = paths["vip"]["round_trip_us"] - paths["task"]["round_trip_us"]
    if arguments.json:
        print(json.dumps({**rows, "paths": paths}))
        return
    show(paths)
    for name, value in rows.items():
        print(f"{name:24} {value:12.2f}   {verdict(name, value)}".rstrip())
    met = sum(verdict(name, rows[name]).endswith(" met") for name in GOALS)
    load = ", ".join(f"{value:.1f}" for value in os.getloadavg())
    print(f"{met} of {len(GOALS)} goals met; {os.cpu_count()} processors, load {load}")


if __name__ == "__main__":
    main()
