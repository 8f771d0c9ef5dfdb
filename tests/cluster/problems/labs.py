"""The labs of the table of problems."""

import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import grpc
import pytest

from flota.lab import busybox, layout
from flota.specs.features import LEVEL
from flota.v1.control_pb2 import GetClusterRequest
from tests.cluster.labs import lab_up
from tests.cluster.problems.frame import ProblemLab
from tests.cluster.problems.rows.services import follow, serve_git
from tests.cluster.reverse_proxy.swarms import HAPROXY
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.released import disks

# Managers and workers of each lab.
LABS = {
    "conditions": (1, 3),
    "services": (1, 1),
    "advice": (1, 3),
    "nodes": (1, 7),
    # Only this lab sends its messages with Apprise. The others use injection/plain_sender.py.
    "managers": (3, 0),
    # This lab's leader loops fail on demand, through `LoopFaults(scene.folder)`.
    "controllers": (1, 0),
    # A release before 0.2.0 created this swarm, and 0.2.0 followed the stack `legacy`. The nodes have public addresses.
    "upgraded": (1, 1),
}


@contextmanager
def table_lab(name, folder):
    """One of LABS. Its nodes load injection/sitecustomize.py, also when they are started again."""
    managers, workers = LABS[name]
    for prefix, count in (("m", managers), ("w", workers)):
        for number in range(1, count + 1):
            (folder / f"faults/{prefix}{number}").mkdir(parents=True)
    with pytest.MonkeyPatch.context() as patched:
        patched.setenv("PATH", str(HAPROXY), prepend=":")
        patched.setenv("PYTHONPATH", str(Path(__file__).with_name("injection")))
        patched.setenv("FLOTA_TEST_TABLE", str(folder / "faults"))
        if name == "controllers":
            patched.setenv("FLOTA_TEST_FAULTS", str(folder))
        if name == "managers":
            patched.setenv("FLOTA_TEST_APPRISE", "1")
        with _upgraded(folder) if name == "upgraded" else lab_up(managers, workers) as lab:
            yield lab


@contextmanager
def _upgraded(folder):
    """m1 boots each release in turn, and w1 joins at the end."""
    oldest, previous = (disks.release(folder / version, version) for version in ("0.1.0", "0.2.0"))

    def install_oldest(all_disks):
        (all_disks / "m1").mkdir()
        layout.set_interpreter(all_disks / "m1", oldest / "bin/python")

    def upgrade(environment, level):
        lab.kill("m1")
        layout.set_interpreter(lab.nodes["m1"].disk, environment / "bin/python")
        lab.start("m1")
        wait_until(lambda: feature_level() == level, f"the swarm has feature level {level}", 120, step=0.5)

    def feature_level():
        with LabSwarm(lab) as swarm, suppress(grpc.RpcError):
            return swarm.control().GetCluster(GetClusterRequest(), timeout=30).cluster.feature_level

    with lab_up(1, 1, forked=False, sites=["public=m1,w1"], furnish=install_oldest) as lab:
        m1, w1 = lab.nodes.values()
        for node in (m1, w1):
            wait_until(lambda node=node: node.flota("info", check=False), f"{node.name} answers", 120, step=0.5)
        m1.flota("swarm", "init", "--advertise-addr", m1.address)
        upgrade(previous, 4)
        busybox.write_archive(folder / "busybox.tar")
        m1.flota("image", "load", "-i", str(folder / "busybox.tar"))
        scene = ProblemLab(lab, folder, [])
        follow(scene, "legacy", 9418, more="environment: [MODE=$UNSET]")
        upgrade(Path(sys.prefix), LEVEL)
        serve_git(scene, "legacy", 9418)
        w1.flota("swarm", "join", "--token", m1.flota("swarm", "join-token", "-q", "worker").strip(), m1.address)
        yield lab
