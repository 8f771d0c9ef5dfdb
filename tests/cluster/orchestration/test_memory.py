"""A node whose memory is full, the system's reserve and a reserved node; real containers, one lab for all."""

import json

from tests.cluster.memory_groups import memory_group
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

MIB = 1 << 20
QUICK = ("--detach", "--stop-signal", "KILL", "--restart-condition", "none")
WAIT = "until [ -e /go ]; do sleep 0.1; done"


def holding(mebibytes):
    return f"dd if=/dev/zero bs={mebibytes}M count=1 | sleep 600"


def test_memory_and_reserved_nodes(make_lab):
    with LabSwarm(make_lab(1, 0)) as swarm:
        for check in (a_reserved_node, a_leak_does_not_kill_its_neighbour):
            check(swarm, swarm.lab.nodes["m1"])


def a_leak_does_not_kill_its_neighbour(swarm, m1):
    group = memory_group(swarm, "m1") / "flota"
    limit = group / ("memory.max" if (group / "memory.max").exists() else "memory.limit_in_bytes")

    def has_limit():
        described = json.loads(m1.flota("node", "inspect", "m1"))[0]["Description"]
        rest = described["Resources"]["MemoryBytes"] - described["SystemReserveBytes"]
        return limit.read_text().strip() == str(rest)

    def inside(service, line):
        return m1.exec(["flota", "exec", service, "sh", "-c", line], check=False).stdout.split()

    def create(name, *flags, line):
        m1.flota("service", "create", "--name", name, *QUICK, *flags, "busybox:latest", "sh", "-c", line)

    wait_until(has_limit, "the containers are limited to the memory without the reserve")
    limit.write_text(str(256 * MIB))
    create("db", "--reserve-memory", "128m", line=holding(100))
    wait_until(lambda: "dd" in inside("db", "ps -o comm"), "the database runs")

    # The leak outgrows its small reservation with processes that are each smaller than the database.
    grows = f"({holding(20)}) & {WAIT}; for n in $(seq 12); do ({holding(20)}) & done"
    create("leak", "--reserve-memory", "8m", "--oom-score-adj", "1", line=f"{grows}; wait")
    scores = "cat /proc/1/oom_score_adj /proc/self/oom_score_adj"
    wait_until(lambda: inside("leak", scores) == ["1000", "1000"], "the leak and its commands rank first")
    create("hog", line=f"{WAIT}; x=x; while true; do x=$x$x; done")
    wait_until(lambda: inside("hog", scores) == ["1000", "1000"], "a container without a reservation ranks first")
    inside("leak", "touch /go")
    events = "memory.events" if limit.name == "memory.max" else "memory.oom_control"
    wait_until(
        lambda: any("oom_kill 0" not in file.read_text() for file in group.glob(f"stack-leak/*/{events}")),
        "the kernel kills",
    )
    assert inside("db", scores) == ["50", "50"]

    inside("hog", "touch /go")
    wait_until(lambda: '"out of memory: the node was full"' in m1.flota("service", "ps", "hog"), "the cause shows")
    assert "dd" in inside("db", "ps -o comm")
    assert "Running" in m1.flota("service", "ps", "db")


def a_reserved_node(swarm, m1):
    m1.flota("node", "update", "--reserved-for", "db", "m1")
    assert "Reserved For" in m1.flota("node", "inspect", "--pretty", "m1")
    program = (*QUICK, "busybox:latest", "sleep", "600")
    m1.flota("service", "create", "--name", "other", *program)
    m1.flota("service", "create", "--name", "named", "--constraint", "node.reserved-for==db", *program)
    wait_until(lambda: swarm.running("named").total() == 1, "the service that names the reservation runs")
    refusal = "1 node is reserved for other services"
    wait_until(lambda: refusal in m1.flota("service", "ps", "--no-trunc", "other"), "the other one says why it waits")
    m1.flota("node", "update", "--reserved-for", "", "m1")
    wait_until(lambda: swarm.running("other").total() == 1, "the other one runs")
