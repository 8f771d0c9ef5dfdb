"""Time to the first response of a sleeping service: `python -m bench.routes.cold_start [--json]`.

A lab of a manager and two workers; busybox's httpd is put to sleep repeatedly, and a client sends a request to one node
after the other. Needs root and haproxy.
"""

import argparse
import http.client
import json
import os
import statistics
import time
from pathlib import Path

from bench import new_swarm
from flota.lab import Lab

HOST = "shop.example.com"
ROUNDS = 9
GOAL = 0.3
_CACHE = Path(__file__).parents[2] / ".cache/haproxy"
_PROGRAM = ("busybox:latest", "busybox", "httpd", "-f", "-p", "8080", "-h", "/etc")
_TIMEOUT = 60.0


def first_answer(address: str) -> float:
    """Return the seconds that a request to the node takes. Raises RuntimeError unless the status is 200."""
    began = time.monotonic()
    connection = http.client.HTTPConnection(address, timeout=_TIMEOUT)
    connection.request("GET", "/hostname", headers={"Host": HOST})
    answer = connection.getresponse()
    answer.read()
    connection.close()
    if answer.status != 200:
        raise RuntimeError(f"the reverse proxy of {address} answered {answer.status}")
    return time.monotonic() - began


def until_asleep(lab: Lab) -> None:
    """Wait until no task runs. Raises RuntimeError."""
    deadline = time.monotonic() + _TIMEOUT
    while True:
        output = lab.nodes["m1"].flota("service", "ps", "web", "--format", "{{.DesiredState}} {{.CurrentState}}")
        if output and all(line.startswith("Shutdown Shutdown") for line in output.splitlines()):
            return
        if time.monotonic() > deadline:
            raise RuntimeError(f"the service does not fall asleep: {output}")
        time.sleep(0.2)


def measure() -> list[float]:
    """Return each round's time to the first response, in seconds."""
    lab = new_swarm.up(f"b{os.getpid()}", managers=1, workers=2)
    try:
        flags = ("--name", "web", "--route", HOST, "--port", "8080", "--sleep-after", "1s", "--init")
        lab.nodes["m1"].flota("service", "create", *flags, *_PROGRAM)
        found = []
        for number in range(ROUNDS):
            until_asleep(lab)
            found.append(first_answer(list(lab.nodes.values())[number % len(lab.nodes)].address))
        return found
    finally:
        lab.down()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    asked = parser.parse_args()
    os.environ["PATH"] = os.pathsep.join((os.environ["PATH"], str(_CACHE), "/usr/sbin"))
    found = measure()
    median = statistics.median(found)
    if asked.json:
        print(json.dumps({"first_answer_s": median, "longest_s": max(found), "goal_s": GOAL}))
    else:
        print(f"first answer of a service that sleeps: {median:.2f} s (median of {ROUNDS}), {max(found):.2f} s at most")


if __name__ == "__main__":
    main()
