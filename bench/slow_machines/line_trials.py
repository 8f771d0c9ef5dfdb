"""The trials of bench/slow_machines/lines.py, whose docstring has the method."""

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from itertools import count
from typing import NamedTuple

from bench.notes import note
from bench.slow_machines.api_swarm import API_ERRORS, ApiSwarm, booted, formed, happens, raft_term, require
from bench.workload import IDLE_AGE
from tests.cluster.lines.queueing import Line
from tests.cluster.lines.relay import SlowLines, slow_lines

_WORKER = "w1"
_MANAGERS = ("m1", "m2", "m3")
# Docker marks a node down 15 s after its last heartbeat, and sends one every 5 s. TCP's backoff takes some of the rest.
_DROP = 5
# Seconds after which either system has replaced the tasks of a node that it has lost.
_AFTERMATH = 25
# Seconds in which the effects of an earlier trial fade.
_REST = 10
# Docker allows 500 KiB.
_LARGE_CONFIG = 400 << 10
_OTHER_TASKS = 20
_MONTH = 30 * 86400


class Verdict(NamedTuple):
    works: bool
    # What failed, or what else is worth knowing.
    remark: str = ""


# Tries a line. After a verdict that it does not work, the swarm is unfit for another trial.
type Trial = Callable[[Line], Verdict]


@contextmanager
def worker_trials(side: str, seconds: float) -> Iterator[Trial]:
    """Boot a manager, and a worker that joins anew for each trial."""
    with booted(side, 1, 1) as swarm, slow_lines(swarm.lab, [_WORKER]) as lines:
        swarm.start("client")
        yield partial(_try_worker, swarm, lines, seconds)


def _try_worker(swarm: ApiSwarm, lines: SlowLines, seconds: float, line: Line) -> Verdict:
    if _WORKER in swarm.nodes():
        lines.set(Line())
        swarm.api.remove_service("web")
        require(lambda: not swarm.containers(_WORKER, "web"), "the worker's task ends")
        swarm.remove_worker(_WORKER)
        time.sleep(_REST)
    lines.set(line)
    failure = _worker_failure(swarm, lines, seconds)
    return Verdict(not failure, failure)


def _worker_failure(swarm: ApiSwarm, lines: SlowLines, seconds: float) -> str:
    """Return the first step that fails, or "" if none does."""
    is_ready = partial(swarm.is_ready, _WORKER)
    try:
        swarm.join(_WORKER)
    except API_ERRORS as error:
        # Docker's call ends after 20 s, but its join goes on.
        note(f"  join: {str(error)[-200:]}")
    if not happens(is_ready):
        return "does not join"
    # Not a constraint, because the managers must be free to replace the task elsewhere.
    swarm.set_availability("m1", "pause")
    swarm.create("web")
    if not happens(lambda: swarm.running("web")):
        return "runs no task"
    swarm.set_availability("m1", "active")
    tasks, containers = swarm.running("web"), swarm.containers(_WORKER, "web")
    if not happens(lambda: swarm.answers("web", "client")):
        return "answers no request"
    if happens(lambda: not is_ready(), seconds):
        return "is marked down"
    with lines.dropped():
        time.sleep(_DROP)
    is_replaced = happens(lambda: swarm.running("web") != tasks, _AFTERMATH)
    if is_replaced or swarm.containers(_WORKER, "web") != containers:
        return "loses its task in the drop"
    # No request follows: even on a good line, Docker's task may not answer for most of a minute after the drop.
    if not happens(is_ready):
        return "does not return after the drop"
    return ""


@contextmanager
def manager_trials(side: str, seconds: float) -> Iterator[Trial]:
    """Boot three managers that each have a line and a task."""
    with formed(side, len(_MANAGERS), 0) as swarm, slow_lines(swarm.lab, _MANAGERS) as lines:
        swarm.start("steady", len(_MANAGERS))
        yield partial(_try_managers, swarm, lines, seconds, count())


def _try_managers(swarm: ApiSwarm, lines: SlowLines, seconds: float, numbers: Iterator[int], line: Line) -> Verdict:
    nodes = swarm.nodes()
    follower = next(name for name in _MANAGERS if not nodes[name]["ManagerStatus"].get("Leader"))
    tasks, term = swarm.running("steady"), raft_term(swarm.lab)
    lines.set(line.half())
    began = time.monotonic()
    # A line of a given rate also has to carry a large entry.
    sizes = iter([1, _LARGE_CONFIG] if line.up < Line().up else [])
    try:
        while time.monotonic() - began < seconds:
            time.sleep(1)
            swarm.clients[follower].create_config(f"config{next(numbers)}", os.urandom(next(sizes, 1)))
            swarm.nodes(follower)
    except API_ERRORS as error:
        note(f"  {str(error)[-200:]}")
        return Verdict(False, "a call fails")
    elections = raft_term(swarm.lab) - term
    lines.set(Line())
    time.sleep(_REST)
    require(partial(swarm.is_ready, *_MANAGERS), "all nodes are ready")
    if swarm.running("steady") != tasks:
        return Verdict(False, "a task is replaced")
    return Verdict(True, f"elections: {elections}" if elections else "")


def monthly_bytes(side: str, seconds: float) -> Iterator[tuple[str, float]]:
    """Yield each state of a worker, and the bytes that cross its line in 30 days of that state."""
    with formed(side, 1, 2) as swarm, slow_lines(swarm.lab, [_WORKER]) as lines:

        def measure() -> float:
            time.sleep(IDLE_AGE)
            began, before = time.monotonic(), lines.delivered_bytes(_WORKER)
            time.sleep(seconds)
            return (lines.delivered_bytes(_WORKER) - before) / (time.monotonic() - began) * _MONTH

        lines.set(Line(round_trip=0.03))
        yield "without tasks", measure()
        swarm.start("web", 3)
        if not swarm.containers(_WORKER, "web"):
            raise RuntimeError(f"{side} has put no task on {_WORKER}")
        yield "with one service, which has a task on each node", measure()
        swarm.start("others", _OTHER_TASKS, f"node.hostname!={_WORKER}")
        yield f"with {_OTHER_TASKS} more tasks on the other nodes", measure()
