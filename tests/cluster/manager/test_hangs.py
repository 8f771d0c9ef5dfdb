"""Real managers are restarted if their loop computes without turning, and only then (hanging/sitecustomize.py)."""

import os
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.cluster.labs import lab_up
from tests.cluster.waiting import wait_until

CREATE = ("flota", "service", "create", "--detach", "--no-resolve-image", "--replicas", "0", "--name")
pytestmark = pytest.mark.slow


def hanging_lab(managers):
    with patch.dict(os.environ, PYTHONPATH=str(Path(__file__).with_name("hanging"))):
        return lab_up(managers, 0)


def log_of(node):
    return (node.disk / "log").read_text()


def test_a_long_start_and_a_blocked_loop_restart_nothing():
    """A loop that waits for a disk, like one on a paused machine, uses no processor time."""
    with hanging_lab(1) as lab:
        m1 = lab.nodes["m1"]
        m1.exec([*CREATE, "waits", "busybox"])
        assert "waits" in m1.flota("service", "ls")
        assert "a child process is not running" not in log_of(m1)


def test_the_swarm_survives_a_request_that_hangs_each_leader():
    with hanging_lab(3) as lab:
        m2 = lab.nodes["m2"]
        assert m2.exec([*CREATE, "hangs", "busybox"], check=False).returncode
        wait_until(lambda: "the manager was restarted" in m2.flota("status", check=False), "status shows it", limit=120)
        assert "in check_with_fault" in log_of(lab.nodes["m1"]), "the log has the stack"
        wait_until(lambda: not m2.exec([*CREATE, "web", "busybox"], check=False).returncode, "the swarm takes changes")
