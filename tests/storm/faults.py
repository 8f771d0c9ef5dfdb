"""The faults and operations of a storm. Each is a function that takes the storm and is listed in FAULTS or WORK.

Each function records an event with the failures that it may cause (record.Event), and returns once the fault is undone.
All random choices come from `storm.random`. The number of choices does not depend on the cluster's state, so a seed
always gives the same series.
"""

import os
import signal
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import grpc

from flota.base import linux_calls
from flota.v1.control_pb2 import CreateConfigRequest
from tests.storm import machine_faults, membership, workloads
from tests.storm.record import Deploy, now
from tests.storm.workloads import WEB, WORKLOADS

# Outages shorter than, between and longer than the delays after which replacement tasks start.
_SECONDS = (2, 5, 8, 10, 22)


def cut(storm):
    node, seconds = storm.pick_node(), storm.random.choice(_SECONDS)
    with storm.fault(f"{node} is cut off for {seconds} s", [node]):
        _partition(storm, [node], seconds)


def cut_one_way(storm):
    node, seconds, deaf = storm.pick_node(), storm.random.choice(_SECONDS), storm.random.random() < 0.5
    with storm.fault(f"{node} cannot {'receive' if deaf else 'send'} for {seconds} s", [node]):
        sides = [node], storm.others([node])
        storm.lab.partition(*(reversed(sides) if deaf else sides), one_way=True)
        time.sleep(seconds)
        storm.lab.heal()


def cut_leader(storm):
    node, seconds = storm.leader(), storm.random.choice(_SECONDS)
    with storm.fault(f"the leader {node} is cut off for {seconds} s", [node]):
        _partition(storm, [node], seconds)


def cut_managers(storm):
    seconds = storm.random.choice((10, 20))
    with storm.fault(f"the managers are cut off from the workers for {seconds} s", storm.managers) as event:
        event.silent = tuple(storm.others(storm.managers))
        _partition(storm, storm.managers, seconds)


def flap(storm):
    node = storm.pick_node()
    for _ in range(3):
        with storm.fault(f"the link of {node} flaps: down for 4 s", [node]):
            _partition(storm, [node], 4)
        time.sleep(1)


def stall(storm):
    node, seconds = storm.pick_node(), storm.random.choice(_SECONDS)
    with storm.fault(f"flota stalls on {node} for {seconds} s", [node]), suspended(storm, node):
        time.sleep(seconds)


def slow_start(storm):
    node, seconds = storm.pick_node(), storm.random.choice((0, 8, 18))
    one = storm.lab.nodes[node]
    with storm.event(f"the daemon of {node} restarts, {seconds} s slower than usual", away=(node,)):
        before = one.daemon
        os.kill(one.pid, signal.SIGHUP)
        storm.wait(lambda: one.daemon not in ("", before), f"{node} starts a new daemon")
        with suspended(storm, node):
            time.sleep(seconds)
        storm.wait_until_back([node])


def power_loss(storm):
    node, seconds = storm.pick_node(), storm.random.choice(_SECONDS)
    with storm.fault(f"{node} loses power for {seconds} s", [node], powerless=(node,)):
        storm.machines.power_off(node)
        time.sleep(seconds)
        storm.machines.power_on(node)


def database_loses_power(storm):
    storm.next_node = next((run.node for run in storm.record.alive("db")), None)
    power_loss(storm)


def blackout(storm):
    """All managers lose power right after they have acknowledged a write."""
    request = CreateConfigRequest()
    name = request.spec.annotations.name = f"written{len(storm.record.events)}"
    # Large, so that a seeded bug can tell it from other entries of the encrypted log.
    request.spec.data = os.urandom(250_000)
    with storm.fault("all managers lose power for 5 s", storm.managers, powerless=tuple(storm.managers)) as event:
        event.silent = tuple(storm.lab.nodes)
        with suppress(grpc.RpcError):
            storm.swarm.control("m1").CreateConfig(request, timeout=30)
            storm.record.acknowledged_configs[name] = now()
        storm.machines.power_off(*storm.managers)
        time.sleep(5)
        for node in storm.managers:
            storm.machines.power_on(node)


def lost_quorum(storm):
    nodes = sorted(storm.random.sample(storm.managers, 2))
    with storm.fault(f"{' and '.join(nodes)} lose power for 25 s", nodes, powerless=tuple(nodes), ends_quorum=True):
        storm.machines.power_off(*nodes)
        time.sleep(10)
        crash(storm)
        time.sleep(15)
        for node in nodes:
            storm.machines.power_on(node)


def crash(storm):
    choice = storm.random.random()
    if runs := sorted(storm.record.alive(WEB.name), key=lambda run: run.slot):
        run = runs[int(choice * len(runs))]
        with storm.event(f"{run} crashes", disturbs=True):
            storm.witness.crash(run)


def reboot(storm):
    node = storm.pick_node()
    with storm.event(f"{node} reboots in order", drained=(node,)):
        storm.flota("node", "handover", on=node)
        # An external load balancer would now take the node out of rotation until it responds again.
        with storm.event(f"{node} is off", silent=(node,), away=(node,)):
            storm.lab.kill(node)
            storm.lab.start(node)
            storm.wait_until_back([node])
            storm.wait_until_serving(node)


def drain(storm):
    node = storm.pick_node()
    with storm.event(f"{node} is drained", drained=(node,)):
        storm.flota("node", "update", "--availability", "drain", node)
        storm.wait(lambda: all(run.node != node for run in storm.record.alive()), f"{node} is drained")
        storm.flota("node", "update", "--availability", "active", node)


def deploy(storm):
    """Begin an update, which the next fault then hits."""
    name = storm.random.choice([WEB.name, WEB.name, *WORKLOADS])
    broken = storm.random.random() < 0.3
    if any(one.service == name and not one.verdict for one in storm.record.deploys):
        return
    update(storm, name, f"{'broken' if broken else 'v'}{len(storm.record.deploys) + 1}")


def update(storm, name, version):
    with storm.event(f"{name} is updated to {version}"):
        storm.record.deploys.append(begun := Deploy(name, version, version.startswith("broken"), now()))
        storm.flota("service", "update", "--detach", f"--env-add=VERSION={version}", name)
        begun.is_accepted = True


def job(storm):
    """Start a job, and make its node the target of the next fault."""
    name = f"job{len(storm.record.jobs) + 1}"
    with storm.event(f"{name} is created"):
        storm.record.jobs.append(name)
        storm.create(workloads.job(name))
        if storm.wait(lambda: storm.record.runs_of(name), f"{name} starts"):
            storm.next_node = storm.record.runs_of(name)[0].node


def faulty_neighbour(storm):
    """Create services with broken routes. The routes may be refused or fail, but must not affect `web`'s responses."""
    name = f"{workloads.FAULTY}{len(storm.record.events)}"
    with storm.event("services with faulty routes are created"):
        storm.attempt("config", "create", "--label", "flota.front-door=page", name, "-", input="<p>sorry</p>" * 1700)
        labels = (f"rule=Host(`z.{name}.test`)", "middlewares=missing@file")
        for number, flags in enumerate((
            ["--route", f"x.{name}.test,error-page={name}"],
            ["--route", f"y.{name}.test,auth=http://nobody:1/"],
            [f"--label=traefik.http.routers.{name}.{label}" for label in labels],
        )):  # fmt: skip
            storm.attempt(
                "service", "create", "--detach", "--name", f"{name}-{number}", "--replicas", "0", *flags, "busybox"
            )


def _partition(storm, nodes, seconds):
    storm.lab.partition(nodes, storm.others(nodes))
    time.sleep(seconds)
    storm.lab.heal()


@contextmanager
def suspended(storm, node):
    """Suspend flota's processes on a node of the lab, but not the containers' watchdogs. Containers run on."""
    init = Path(f"/proc/{storm.lab.nodes[node].pid}")
    identity = [(init / link).readlink() for link in ("ns/pid", "exe")]
    handles = []
    try:
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if b"watchdog_program" in (process / "cmdline").read_bytes():
                    continue
                if process != init and [(process / link).readlink() for link in ("ns/pid", "exe")] == identity:
                    handles.append(linux_calls.pidfd_open(int(process.name)))
                    linux_calls.pidfd_send_signal(handles[-1], signal.SIGSTOP)
        yield
    finally:
        for handle in handles:
            with suppress(ProcessLookupError):
                linux_calls.pidfd_send_signal(handle, signal.SIGCONT)
            os.close(handle)


# Each iteration starts one operation from WORK, and then injects one fault.
WORK = (deploy, job)
FAULTS = (
    *(cut, cut, cut_one_way, cut_leader, cut_managers, flap, stall, slow_start),
    *(power_loss, lost_quorum, crash, reboot, drain, faulty_neighbour, database_loses_power, blackout),
    *machine_faults.FAULTS,
    *membership.FAULTS,
)
