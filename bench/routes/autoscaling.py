"""Autoscaler reaction time after a tenfold load increase: `python -m bench.routes.autoscaling [--rounds N] [--json]`.

The lab has one manager and two workers. Busybox's httpd starts with one replica and one replica's load, sent to each
node's reverse proxy in turn. The load then rises tenfold. A replica counts once it has answered a request. Needs root
and haproxy.
"""

import argparse
import http.client
import itertools
import json
import os
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from bench import new_swarm
from flota.lab import Lab

GOAL = 10.0
# The target in requests per second and replica, and the factor by which the load rises.
_TARGET, _STEP = 10, 10
# The autoscaler tolerates 10 % above the target, so nine replicas are enough for the load of ten.
_ENOUGH = 9
_CACHE = Path(__file__).parents[2] / ".cache/haproxy"
_PROGRAM = ("busybox:latest", "sh", "-c", "echo $TASK >/task && exec busybox httpd -f -p 8080 -h /")
_CALM, _TIMEOUT = 8.0, 60.0


def answers(lab: Lab, host: str, rate: float, seconds: float) -> Iterator[bytes]:
    """Send `rate` requests per second, and yield the ID of the task that answered each one."""
    began, nodes = time.monotonic(), itertools.cycle(lab.nodes.values())
    for number in range(round(rate * seconds)):
        time.sleep(max(0.0, began + number / rate - time.monotonic()))
        connection = http.client.HTTPConnection(next(nodes).address, timeout=_TIMEOUT)
        connection.request("GET", "/task", headers={"Host": host})
        answer = connection.getresponse()
        task = answer.read()
        connection.close()
        if answer.status == 200:
            yield task


def one_round(lab: Lab, name: str, calm: float) -> float:
    """Return the seconds from the load increase until enough replicas have answered. Raises RuntimeError."""
    host, flota = f"{name}.example.com", lab.nodes["m1"].flota
    flags = ("--name", name, "--route", host, "--port", "8080", "--init", "--env", "TASK={{.Task.ID}}")
    flota("service", "create", *flags, "--replicas-max", str(2 * _STEP), "--target-requests", str(_TARGET), *_PROGRAM)
    tasks = set(answers(lab, host, _TARGET, calm))
    if len(tasks) != 1:
        raise RuntimeError(f"{len(tasks)} replicas answered before the step")
    began = time.monotonic()
    for task in answers(lab, host, _TARGET * _STEP, _TIMEOUT):
        tasks.add(task)
        if len(tasks) >= _ENOUGH:
            took = time.monotonic() - began
            flota("service", "rm", name)
            return took
    raise RuntimeError(f"only {len(tasks)} replicas answered within {_TIMEOUT:.0f} s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5, help="steps, each with a new service (5)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    asked = parser.parse_args()
    os.environ["PATH"] = os.pathsep.join((os.environ["PATH"], str(_CACHE), "/usr/sbin"))
    with new_swarm.up(f"b{os.getpid()}", managers=1, workers=2) as lab:
        # Spread the load increases over the two-second interval between a node's reports.
        found = [one_round(lab, f"web{number}", _CALM + 2 * number / asked.rounds) for number in range(asked.rounds)]
    median = statistics.median(found)
    if asked.json:
        print(json.dumps({"enough_replicas_s": median, "longest_s": max(found), "goal_s": GOAL}))
    else:
        print(f"enough replicas after {median:.1f} s (median of {len(found)}), {max(found):.1f} s at most")


if __name__ == "__main__":
    main()
