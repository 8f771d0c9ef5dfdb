"""A worker of an earlier release would ignore `allow` and `allow_from`: it gets neither such a port nor such a task."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.mesh.sites import go_back
from tests.cluster.mesh.web import PROGRAM, answers, own_address
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.slow


def test_an_older_worker_gets_no_restricted_ports_or_tasks(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    lab = make_lab(1, 1)
    m1, w1 = lab.nodes["m1"], lab.nodes["w1"]
    go_back(lab, "w1", tmp_path)
    with LabSwarm(lab) as swarm:
        ports = ["-p", "8080:80", "-p", f"published=8081,target=80,allow={own_address(m1.address)}"]
        create = [
            "flota",
            "service",
            "create",
            "--detach",
            "--name",
            "web",
            "--mode",
            "global",
            "--update-monitor",
            "0s",
        ]
        said = m1.exec([*create, *ports, "--allow-from", "web", *PROGRAM]).stderr
        assert "ports with allow= are closed on w1" in said
        wait_until(lambda: answers(w1.address, 8080) and answers(m1.address, 8081), "the ports answer", 90)
        assert not answers(w1.address, 8081)
        assert swarm.running("web") == {"m1": 1}
        assert "too old for allow_from" in m1.flota("service", "explain", "--nodes", "web")

        lab.upgrade("w1", Path(sys.prefix))
        wait_until(lambda: swarm.runs("web", 2) and answers(w1.address, 8081), "the upgraded node takes part", 90)
        assert not answers(w1.ipv6_address, 8081)
