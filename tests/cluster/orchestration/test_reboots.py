"""The nodes are rebooted in turn under load, and the leader is killed during the rollout."""

import itertools
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import grpc
import pytest

from flota.specs.nodes.reboots import is_pending, phase_word
from tests.cluster.labs import fork_reboots
from tests.cluster.mesh.web import HEALTH, PROGRAM, answers, ask
from tests.cluster.power import booting_again
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

STEPS = ["queued", "checking", "moving", "rebooting", "returning"]
EVERY_STEP = {"w1": "checking", "w2": "moving", "m2": "returning", "m3": "rebooting", "m1": "moving"}


class Balancer:
    """Sends requests to the published port of the nodes that are in service, as a load balancer would."""

    def __init__(self, lab, in_service):
        self.nodes, self.in_service, self.done = lab.nodes, in_service, threading.Event()
        self.answered, self.failures = 0, []

    def run(self):
        for turn in itertools.count():
            if self.done.wait(0.05):
                return
            names = self.in_service
            name = names[turn % len(names)]
            try:
                ask(self.nodes[name].address)
                self.answered += 1
            except (OSError, ValueError) as error:
                self.failures.append(f"{name}: {error!r}")


def seen(swarm):
    """The nodes according to any manager that answers; empty during an election."""
    for via in ("m1", "m2", "m3"):
        with suppress(grpc.RpcError):
            return swarm.nodes(via, limit=2)
    return {}


def kill_leader(lab, nodes):
    """Kill the leader's manager process. Its daemon restarts it, and its machine keeps serving."""
    [leader] = (lab.nodes[name] for name, node in nodes.items() if node.manager_status.leader)
    leader.exec(["sh", "-c", "read pid rest < /run/flota/manager.pid; kill -KILL $pid"])


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("workers", "kills"),
    [
        pytest.param(["w1"], {"w1": "rebooting"}, marks=pytest.mark.slow, id="once"),
        pytest.param(["w1", "w2"], EVERY_STEP, marks=pytest.mark.soak, id="in-every-step"),
    ],
)
def test_nodes_reboot_in_turn_and_no_request_fails(make_lab, workers, kills):
    order = [*workers, "m2", "m3", "m1"]
    # /proc does not show the environment of a forked daemon.
    lab, kills = make_lab(3, len(workers), forked=False), dict(kills)
    fork_reboots(lab)
    m1 = lab.nodes["m1"]
    for node in lab.nodes.values():
        environment = node.exec(["cat", f"/proc/{node.daemon}/environ"]).stdout.split("\0")
        assert f"FLOTA_REBOOT_COMMAND={sys.executable} -P -m flota.lab.power_off" in environment
        (node.run_directory / "reboot-required").touch()
    quick = ("--update-monitor", "100ms", "--update-order", "start-first")
    m1.flota("service", "create", "-d", "--name", "web", "--replicas", "2", "-p", "8080:80", *quick, *HEALTH, *PROGRAM)
    script = "trap 'exit 0' TERM; echo run >> /data/runs; sleep 1d & wait"
    database = ("--constraint", "node.hostname==w1", "--mount", "source=db,target=/data", "busybox", "sh", "-c", script)
    m1.flota("service", "create", "-d", "--name", "db", *database)
    with LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.runs("web", 2) and swarm.runs("db", 1), "the services run", 90, 0.2)
        wait_until(lambda: all(answers(node.address) for node in lab.nodes.values()), "all nodes answer", 90, 0.2)
        wait_until(lambda: all(one.description.reboot_required for one in swarm.nodes().values()), "reports", step=0.2)
        before = {name: node.description.boot_id for name, node in swarm.nodes().items()}
        plan = m1.flota("node", "reboot", "--plan", "--needed")
        assert "volume db stays on the node" in plan
        assert plan.count("the quorum holds") == 3

        balancer = Balancer(lab, order[2:])
        # Run the command from outside the lab, through the manager that is rebooted last.
        words = [sys.executable, "-m", "flota.cli", "-H", m1.host, "node", "reboot", "--needed", "--timeout", "2m"]
        command = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

        def follow():
            nodes = seen(swarm)
            if pending := [name for name in order if name in nodes and is_pending(nodes[name])]:
                balancer.in_service = [name for name in order if name not in pending[:2]]
                current, step = pending[0], phase_word(nodes[pending[0]].reboot)
                # A short step may have passed between two polls.
                if current in kills and STEPS.index(step) >= STEPS.index(kills[current]):
                    kill_leader(lab, nodes)
                    del kills[current]
            return command.poll() is not None

        with booting_again(lab, order) as booted, ThreadPoolExecutor(1) as pool:
            load = pool.submit(balancer.run)
            try:
                wait_until(follow, "the command ends", 480, 0.25)
            finally:
                balancer.done.set()
                command.kill()
                output = command.communicate()[0]
                print(output, f"{balancer.answered} requests were answered")
        load.result()
        assert (command.returncode, booted, kills) == (0, order, {}), output
        assert (balancer.failures, balancer.answered > 100) == ([], True)
        assert all(node.description.boot_id != before[name] for name, node in swarm.nodes().items())
        assert swarm.running("db") == {"w1": 1}
    listed = m1.flota("node", "ls", "--format", "{{.Status}} {{.Availability}}{{.Reboot}}")
    assert listed == "Ready Active\n" * len(order)
