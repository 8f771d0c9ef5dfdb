"""Faults of a node's clock, disk, processor, memory and network link. faults.py explains how a fault is written."""

import sys
import time

import grpc

from flota.rpc.idempotency import IDEMPOTENCY_KEY
from flota.v1.control_pb2 import CreateConfigRequest
from tests.cluster.problems.rows.conditions import HANGING_SHARE
from tests.storm.record import now

_SECONDS = (8, 15, 22)
# If a leader's clock was N seconds ahead, scheduled runs then pause for N seconds. So all large steps are backward.
_CLOCK_STEPS = (-86400, -600, -30, 30, 90)
_SPARE_MEMORY = 300 << 20
# Allocates more than the spare memory. The amount is fixed, so that the script is harmless without the memory limit.
_GREEDY = "while sleep 1; do dd if=/dev/zero of=/dev/null bs=500M count=1; done"


def clock_step(storm):
    _step_clock(storm, storm.pick_node())


def leader_clock_step(storm):
    _step_clock(storm, storm.leader())


def _step_clock(storm, node):
    """Step the node's clock, and later step it back. No request may fail and no container may stop as a result."""
    step, seconds = storm.random.choice(_CLOCK_STEPS), storm.random.choice(_SECONDS)
    with storm.event(f"the clock of {node} is off by {step:+} s for {seconds} s", clock_ahead=step):
        with storm.machines.wrong_clock(node, step):
            time.sleep(seconds)
        time.sleep(3)
        storm.wait_until_back(list(storm.lab.nodes))


def full_disk(storm):
    """The node may evict tasks, and programs that write may fail."""
    node, seconds = storm.pick_node(), storm.random.choice(_SECONDS)
    with (
        storm.fault(f"the disk of {node} is full for {seconds} s", [node], broken=(node,), drained=(node,)),
        storm.machines.disks[node].full(),
    ):
        time.sleep(seconds)


def hanging_disk(storm):
    node, seconds = storm.pick_node(), storm.random.choice(_SECONDS)
    with storm.fault(f"the disk of {node} hangs for {seconds} s", [node]), storm.machines.disks[node].hanging():
        time.sleep(seconds)


def slow_disks(storm):
    """All disks are slow for longer than a lease lasts. That excuses no failed request and no stopped container."""
    sync_time = storm.random.choice((1.25, 2, 3.5))
    with (
        storm.event(f"every sync takes {sync_time} s", alarms=True, sync_time=sync_time),
        storm.machines.slow_syncs(sync_time),
    ):
        _expect_progress(storm, 25)


def throttled_processors(storm):
    """Programs are throttled too, so requests may time out."""
    seconds, percent = storm.random.choice(_SECONDS), storm.random.choice((10, 25))
    with (
        storm.event(f"each manager has {percent} % of a core for {seconds} s", degrades=True, disturbs=True),
        storm.machines.throttled(storm.managers, percent),
    ):
        _expect_progress(storm, seconds)


def pauses(storm):
    node, seconds = storm.pick_node(), storm.random.choice((2, 5, 10))
    for _ in range(2):
        with storm.fault(f"{node} is paused for {seconds} s", [node]), storm.machines.paused(node):
            _expect_progress(storm, seconds)


def _expect_progress(storm, seconds):
    """Make changes for this long. Each must succeed at the first attempt, and still be stored in the end."""
    end = now() + seconds
    while now() < end:
        request = CreateConfigRequest(spec={"data": b"x"})
        name = request.spec.annotations.name = f"progress{now():.3f}"
        try:
            storm.swarm.control(storm.manager()).CreateConfig(request, timeout=90, metadata=[(IDEMPOTENCY_KEY, name)])
            storm.record.acknowledged_configs[name] = now()
        except grpc.RpcError as error:
            storm.record.unrecovered.append((now(), f"a change failed on slow machines: {error.details()}"))
        time.sleep(max(0.0, min(2.0, end - now())))


def memory_pressure(storm):
    """A task without a limit takes all memory of its node, again and again. No other task may be killed for it."""
    node, seconds = storm.pick_node(), storm.random.choice(_SECONDS)
    name = f"greedy{len(storm.record.events)}"
    with (
        storm.fault(f"a task exhausts the memory of {node} for {seconds} s", [node], broken=(node,)),
        storm.machines.limited_memory(node, _SPARE_MEMORY),
    ):
        storm.flota(
            *("service", "create", "--detach", "--init", "--name", name, "--constraint", f"node.hostname=={node}"),
            *("busybox:latest", "sh", "-c", _GREEDY),
        )
        time.sleep(seconds)
        storm.flota("service", "rm", name)


def packet_loss(storm):
    node, seconds, percent = storm.pick_node(), storm.random.choice(_SECONDS), storm.random.choice((5, 20, 50))
    with (
        storm.fault(f"{node} loses {percent} % of its packets for {seconds} s", [node], degrades=True),
        storm.machines.losing_packets(node, percent),
    ):
        time.sleep(seconds)


def unkillable_task(storm):
    """A task waits for a network share that hangs, so SIGKILL does not end it. An update has to replace it anyway."""
    node, name = storm.pick_node(), f"stuck{len(storm.record.events)}"
    share, here = storm.folder / name, f"node.hostname=={node}"
    share.mkdir()

    def running():
        return storm.swarm.running(name, storm.manager())

    with storm.event(f"a task on {node} cannot be killed", alarms=True):
        server = storm.lab.nodes[node].exec([sys.executable, "-c", HANGING_SHARE, str(share)]).stdout.strip()
        try:
            storm.flota(
                *("service", "create", "--detach", "--name", name, "--constraint", here, "--stop-grace-period", "1s"),
                *("--init", "--mount", f"type=bind,source={share},target=/share,readonly"),
                *("busybox:latest", "sh", "-c", "cat /share/file; exec sleep 2147483647"),
            )
            storm.wait(running, f"{name} starts", step=1.0)
            elsewhere = ("--constraint-rm", here, "--constraint-add", f"node.hostname!={node}")
            storm.flota("service", "update", "--detach", *elsewhere, name)
            storm.wait(lambda: running().keys() - {node}, f"the task of {name} is replaced", step=1.0)
        finally:
            storm.lab.nodes[node].exec(["sh", "-c", f"kill {server}; umount --lazy {share}"])
        storm.flota("service", "rm", name)


FAULTS = (clock_step, leader_clock_step, full_disk, hanging_disk, memory_pressure, packet_loss, unkillable_task)
FAULTS += (slow_disks, throttled_processors, pauses)
