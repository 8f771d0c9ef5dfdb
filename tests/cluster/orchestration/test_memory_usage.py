"""The memory that a real container uses reaches the scheduler's score."""

import json

from tests.cluster.waiting import wait_until

MIB = 1 << 20


def test_a_task_counts_with_its_measured_memory_instead_of_its_limit(make_lab):
    m1 = make_lab(1, 0).nodes["m1"]
    script = "mkfifo /pipe; exec 3<>/pipe; exec dd if=/dev/zero of=/pipe bs=160M count=1"
    flags = ("--limit-memory", "1g", "--stop-grace-period", "0s")
    m1.flota("service", "create", "-d", "--name", "app", *flags, "busybox", "sh", "-c", script)
    total = int(m1.flota("node", "inspect", "--format", "{{.Description.Resources.MemoryBytes}}", "m1"))

    def size_of_task():
        [node] = json.loads(m1.flota("service", "explain", "--nodes", "--format", "json", "app"))["Nodes"]
        # The load includes one more task.
        return node["Score"]["Load"] * total / 2 if node["Score"] else 0

    wait_until(lambda: 150 * MIB < size_of_task() < 200 * MIB, "the task is measured", 90, step=1)
    header, row = m1.flota("service", "explain", "app").splitlines()[-2:]
    assert " ".join(header.split()) == "RANK NODE PENALTY IN ZONE ON NODE FAILURES SINGLES LOAD"
    assert row.split()[:6] == ["1", "m1", "-", "-", "1", "0"]
