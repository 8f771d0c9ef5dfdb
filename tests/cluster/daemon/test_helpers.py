"""The programs that a node starts have memory limits, which the node restores."""

import os
import re
import sys
from pathlib import Path

import pytest

from flota.base.processes.memory_budgets import PROGRAMS, PROXY
from tests.cluster.memory_groups import memory_group
from tests.cluster.reverse_proxy.swarms import HAPROXY, HOST, Visitor, asked
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

# Starts a leaking helper as the worker and the manager do, under a limit that is reached quickly.
LEAK = """
import asyncio, sys
from flota.base.processes import memory_budgets, programs
memory_budgets.enable("/flota")
limit = memory_budgets.directory("/flota") / "programs" / sys.argv[1]
leak = f"cat /proc/self/oom_score_adj; echo 16M >{limit}; exec dd if=/dev/zero of=/dev/null bs=64M count=1"
done = asyncio.run(programs.run(["sh", "-c", leak], timeout=60))
print(done.output.strip(), done.code)
"""


@pytest.mark.needs("haproxy")
def test_helpers_run_within_limits_that_are_restored(make_lab, monkeypatch):
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{HAPROXY}")
    with LabSwarm(make_lab(1, 0)) as swarm:
        m1, groups = swarm.lab.nodes["m1"], memory_group(swarm, "m1") / "flota-helpers"
        m1.flota("service", "create", "-d", "--name", "web", "--route", HOST, "busybox:latest", "httpd", "-f")
        wait_until(lambda: asked(Visitor(), m1.address, "/etc/hostname")[0] == 200, "the route answers")
        limit = "memory.max" if (groups / "memory.max").exists() else "memory.limit_in_bytes"
        assert int((groups / "proxy" / limit).read_text()) == PROXY.limit()
        members = (groups / "proxy/cgroup.procs").read_text().split()
        assert "haproxy\n" in (Path(f"/proc/{pid}/comm").read_text() for pid in reversed(members))
        proxy_groups = m1.exec(["sh", "-c", "cat /proc/$(pgrep -ox haproxy)/cgroup"]).stdout
        assert re.search(r"(^0:|:cpu|:cpu,cpuacct):/flota-helpers", proxy_groups), "it has its own share of the CPUs"
        variables = m1.exec(["sh", "-c", "cat /proc/[0-9]*/environ"], check=False).stdout
        assert ("FLOTA_PROCESS=" in variables, "MALLOC_" in variables) == (True, False), "no program inherits malloc's"

        (groups / "tunnels").rmdir()
        wait_until(lambda: m1.exec([sys.executable, "-c", LEAK, limit]).stdout.split() == ["1000", "-9"], "a kill")
        wait_until(
            lambda: "it ran out of memory" in m1.exec(["flota", "status"], check=False).stdout, "the kill is listed"
        )
        assert int((groups / "programs" / limit).read_text()) == PROGRAMS.limit()
        assert (groups / "tunnels").exists()
        assert asked(Visitor(), m1.address, "/etc/hostname")[0] == 200
