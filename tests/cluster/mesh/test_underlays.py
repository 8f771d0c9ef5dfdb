"""All overlay features over every kind of underlay, after a node has joined and after it has rebooted.

The full run has COVERING, which has every value except those of all other labs: IPv4 alone, and an MTU of 1500.
`make soak` runs the whole matrix, and FLOTA_SEEDS=N other addresses.
"""

import json
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import product

import pytest

from flota.lab import Lab, busybox, machine, network
from flota.v1.types_pb2 import TASK_STATE_RUNNING
from tests.cluster.mesh.underlays import NODES, OUTSIDE, Cabling, Underlay, host
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.examples import EXPLORED, soak
from tests.needs import CACHE

pytestmark = [pytest.mark.slow, pytest.mark.needs("haproxy"), pytest.mark.timeout(420)]

COVERING = [
    Underlay((4, 6), 1280, vpn=True, seed=0),
    Underlay((6,), 1400, vpn=False, seed=1),
    Underlay((6,), 9000, vpn=False, seed=0),
]
MATRIX = [
    Underlay(versions, mtu, vpn, 2 * EXPLORED + is_public)
    for versions, mtu, (vpn, is_public) in product(
        ((4,), (6,), (4, 6), (6, 4)), (1280, 1400, 1500, 9000), ((False, 0), (False, 1), (True, 0))
    )
]
# Every answer fills several of the kernel's largest segments (64 KiB), and ends with the name of the task's node.
PAGE_SIZE = 300_000
SERVER = (
    f"mkdir /www; (head -c {PAGE_SIZE} /bin/busybox; echo; echo $NODE) >/www/index.html; exec httpd -f -p 80 -h /www"
)
SERVICE = {"image": "busybox:latest", "deploy": {"mode": "global", "update_config": {"monitor": "0s"}}}
STACK = {
    "services": {
        "web": {
            **SERVICE,
            "command": ["sh", "-c", SERVER.replace("$", "$$")],
            "environment": {"NODE": "{{.Node.Hostname}}"},
            "networks": {"default": {}, "six": {"aliases": ["web6"]}, "secret": {"aliases": ["secret"]}},
            "ports": ["8080:80"],
            "x-flota": {"routes": ["web.test,port=80"]},
        },
        # This service is on no IPv6 network.
        "plain": {
            **SERVICE,
            "command": ["httpd", "-f", "-p", "80", "-h", "/etc"],
            "ports": [{"mode": "host", "published": 8081, "target": 80}],
        },
    },
    "networks": {"six": {"enable_ipv6": True}, "secret": {"enable_ipv6": True, "driver_opts": {"encrypted": ""}}},
}
# Prints, for a name: the nodes that answer at its virtual addresses, and the tasks that answer fragmented pings.
FROM_A_TASK = """
lookup() { nslookup -type=$2 $1. | sed -n '3,$s/^Address: *//p'; }
for question in $*; do
  name=${question%/*} type=${question#*/}
  address=$(lookup $name $type); [ $type = A ] || address=[$address]
  echo $question $(for _ in 1 2; do timeout 10 wget -qO- http://$address/ | tail -n 1; done | sort) \
    $(for task in $(lookup tasks.$name $type); do ping -c 1 -W 2 -s 12000 $task | grep -o '1 packets received'; done)
done
"""
QUESTIONS = ("web/A", "web6/A", "web6/AAAA", "secret/A", "secret/AAAA")


@pytest.fixture
def cabling(underlay: Underlay, monkeypatch: pytest.MonkeyPatch) -> Cabling:
    made = Cabling(underlay)
    monkeypatch.setattr(network, "plug", made.plug)
    monkeypatch.setenv("PATH", str(CACHE / "haproxy"), prepend=":")
    return made


@pytest.fixture
def swarm(cabling: Cabling, make_lab: Callable[..., Lab]) -> Iterator[LabSwarm]:
    """Two nodes that are in no swarm yet, and a web server outside."""
    lab = make_lab(1, 1, swarm=False)
    command = ["busybox", "httpd", "-f", "-p", "81", "-h", str(busybox.executable().parent)]
    with subprocess.Popen([*in_the_world(lab), *command]) as outside, LabSwarm(lab) as swarm:
        try:
            yield swarm
        finally:
            outside.kill()


def in_the_world(lab: Lab) -> list[str]:
    return ["nsenter", f"--net=/proc/{machine.find(lab.name)['switch']}/ns/net"]


def fetched(lab: Lab, address: str, port: int, path: str = "/") -> str:
    """Send a request from outside the swarm, and return the last line of the response."""
    curl = ["curl", "-gfsS", "--noproxy", "*", "-m", "10", "-H", "Host: web.test"]
    url = f"http://{host(address)}:{port}{path}"
    done = subprocess.run([*in_the_world(lab), *curl, url], capture_output=True, check=False)
    return (done.stderr if done.returncode else done.stdout).splitlines()[-1].decode(errors="replace")


def faults_at(swarm: LabSwarm, cabling: Cabling, node: str) -> list[str]:
    """Return the checks that fail through a node or from its tasks."""
    lab, faults = swarm.lab, []
    node_id = swarm.nodes()[node].id
    tasks = {
        name: task.id
        for name in ("web", "plain")
        for task in swarm.tasks(f"app_{name}")
        if task.node_id == node_id and task.status.state == TASK_STATE_RUNNING
    }
    if len(tasks) < 2:
        return [f"{node} runs only {list(tasks)}"]

    def expect(what: str, found: object, expected: object) -> None:
        if found != expected:
            faults.append(f"{node}: {what}: {found!r}")

    def run(name: str, *command: str) -> str:
        return lab.nodes["m1"].flota("exec", tasks[name], *command, check=False)

    for version, addresses in cabling.cable.items():
        for port in (8080, 80):
            answers = {fetched(lab, addresses[node], port) for _ in range(4)}
            expect(f"port {port} by IPv{version}", answers, set(NODES))
    # Tasks on networks without IPv6 have it only if the swarm uses it.
    version = cabling.underlay.versions[0]
    expect("the host-mode port", fetched(lab, cabling.cable[version][node], 8081, "/group"), "nogroup:x:65534:")
    download = f"timeout 10 wget -qO- http://{host(OUTSIDE[version])}:81/busybox | wc -c"
    for name in tasks:
        expect(f"the outside from {name}", run(name, "sh", "-c", download), f"{busybox.executable().stat().st_size}\n")
    lines = run("web", "sh", "-c", FROM_A_TASK, "sh", *QUESTIONS).splitlines()
    expect("from a task", lines, [f"{one} m1 w1 1 packets received 1 packets received" for one in QUESTIONS])
    return faults


def alarms(lab: Lab, node: str, *command: str) -> list[str]:
    """Return doctor's findings, except those about the machine that hosts the lab."""
    rows = json.loads(lab.nodes[node].flota(*command, "--format", "json", check=False))
    assert any(row["area"].endswith("networks") for row in rows)
    ignored = ("cgroups", "clock", "disk", "kernel", "memory")
    return [str(row) for row in rows if row["verdict"] != "ok" and row["area"] not in ignored]


def check(swarm: LabSwarm, cabling: Cabling) -> None:
    lab, faults = swarm.lab, ["not tried"]
    wait_until(lambda: swarm.runs("app_web", 2) and swarm.runs("app_plain", 2), "all tasks run", 120)

    def works() -> bool:
        with ThreadPoolExecutor() as pool:
            faults[:] = (one for some in pool.map(lambda node: faults_at(swarm, cabling, node), NODES) for one in some)
        return not faults

    try:
        wait_until(works, "everything works", 30)
    except AssertionError:
        pytest.fail("\n".join(faults))
    counts = lab.nodes["w1"].exec(["nsenter", "--net=/run/flota/tunnels/netns", "wg", "show", "all", "transfer"])
    assert int(counts.stdout.split()[-1]) > PAGE_SIZE, "WireGuard carried the secret network"


@pytest.mark.parametrize("underlay", [*COVERING, *soak(one for one in MATRIX if one not in COVERING)], ids=str)
def test_all_overlay_features_work_on_the_underlay(swarm: LabSwarm, cabling: Cabling) -> None:
    lab, addresses = swarm.lab, cabling.advertised
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    declines = ["--no-encrypt-networks"] if cabling.underlay.mtu == 9000 else []
    m1.flota("swarm", "init", *declines, "--advertise-addr", addresses["m1"])
    m1.exec(["flota", "stack", "deploy", "--detach", "-c", "-", "app"], input=json.dumps(STACK))
    wait_until(lambda: swarm.runs("app_web", 1), "the first task runs", 120)
    token = m1.flota("swarm", "join-token", "-q", "worker").strip()
    join = ["flota", "swarm", "join", "--token", token, f"{host(addresses['m1'])}:2377"]
    for version in cabling.underlay.versions[1:]:
        said = w1.exec([*join, "--availability", "drain", "--data-path-addr", cabling.cable[version]["w1"]]).stderr
        assert f"overlay traffic uses IPv{version} on w1" in said
        w1.flota("swarm", "leave")
        m1.flota("node", "rm", "--force", "w1")
    assert "overlay traffic" not in w1.exec(join).stderr
    check(swarm, cabling)
    assert alarms(lab, "m1", "network", "doctor") == []

    before = {task.id for task in swarm.tasks("app_web") if task.node_id == swarm.nodes()["w1"].id}
    lab.kill("w1")
    lab.start("w1")

    def is_back() -> bool:
        return not any(one.id in before and one.status.state == TASK_STATE_RUNNING for one in swarm.tasks("app_web"))

    wait_until(is_back, "w1 reports that its tasks have ended", 90)
    check(swarm, cabling)
    assert alarms(lab, "m1", "doctor") == []
    for node in (m1, w1):
        assert "Invalid argument" not in (node.disk / "log").read_text()

    # The doctor waits for lost packets, which takes too long to repeat at each MTU.
    if cabling.underlay.mtu == 9000:
        wall = "add table inet wall; add chain inet wall in { type filter hook input priority 0; }"
        w1.exec(["nft", f"{wall}; add rule inet wall in udp dport {{ 4789, 51820, 51821 }} udp length > 1000 drop"])
        assert any("are lost" in one for one in alarms(lab, "m1", "network", "doctor"))
