"""The leader's cost of schedules and followed stacks.

    python -m bench.manager.schedules [--count N] [--stacks N] [--json]

The lab has one manager and one worker. The idle manager's CPU time is measured four times: in an empty swarm, after
adding N yearly jobs, after adding a notifier, and after adding stacks that each poll their own Git repository once a
minute. The Git client's CPU time is included; the Git server runs on the worker. Needs root.
"""

import argparse
import json
import os
import subprocess
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import grpc

from bench import new_swarm
from bench.processor import children_seconds, used_seconds
from flota.lab import Lab
from flota.v1.control_pb2 import CreateServiceRequest
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.specs_pb2 import ServiceSpec

GOAL_PERCENT = 5.0
# The measurement window and the settling time, in seconds. The window exceeds the loops' longest sleep, so that it
# includes their periodic work.
_WINDOW, _SETTLE = 65.0, 5.0
_ZONES = ("Europe/Madrid", "America/New_York", "Asia/Tokyo")


def _used(lab: Lab) -> float:
    return used_seconds(lab, "m1") + children_seconds(lab, "m1")


def idle_percent(lab: Lab) -> float:
    """Return the CPU usage of all processes on the manager's machine, in percent of one core."""
    time.sleep(_SETTLE)
    before, began = _used(lab), time.monotonic()
    time.sleep(_WINDOW)
    return 100 * (_used(lab) - before) / (time.monotonic() - began)


def create_jobs(lab: Lab, count: int) -> None:
    month = (time.gmtime().tm_mon + 5) % 12 + 1
    with grpc.insecure_channel(lab.nodes["m1"].host, [("grpc.default_authority", "localhost")]) as channel:
        control = ControlStub(channel)
        for number in range(count):
            spec = ServiceSpec()
            spec.annotations.name, spec.task.container.image = f"job{number}", "busybox:latest"
            spec.replicated_job.SetInParent()
            spec.schedule.cron = f"{number % 60} {number % 24} {number % 28 + 1} {month} *"
            spec.schedule.time_zone = _ZONES[number % len(_ZONES)]
            control.CreateService(CreateServiceRequest(spec=spec), timeout=60)


def follow_stacks(lab: Lab, count: int, folder: Path) -> None:
    (folder / "compose.yml").write_text("services: {web: {image: 'busybox:latest', deploy: {replicas: 0}}}")
    for command in ("init -q -b main", "add .", "-c user.name=bench -c user.email=bench@example.com commit -qm one"):
        subprocess.run(["git", "-C", folder, *command.split()], check=True)
    server = lab.nodes["w1"]
    server.exec(["git", "daemon", "--detach", "--export-all", f"--listen={server.address}", f"--base-path={folder}"])
    for number in range(count):
        (folder / f"{number}.git").symlink_to(".git")
        lab.nodes["m1"].flota("stack", "follow", "-d", f"s{number}", "--git", f"git://{server.address}/{number}.git")
    while set(lab.nodes["m1"].flota("stack", "ls", "--format", "{{.State}}").split()) != {"synced"}:
        time.sleep(2)


def measure(count: int, stacks: int) -> dict[str, float]:
    with new_swarm.up(f"b{os.getpid()}", managers=1, workers=1) as lab, TemporaryDirectory() as folder:
        found = {"empty": idle_percent(lab)}
        create_jobs(lab, count)
        found["schedules"] = idle_percent(lab)
        # The swarm has no problems, so no notification is sent to this address.
        lab.nodes["m1"].flota("notify", "add", f"json://{lab.nodes['w1'].address}:9")
        found["schedules_and_notifier"] = idle_percent(lab)
        follow_stacks(lab, stacks, Path(folder))
        found["and_followed_stacks"] = idle_percent(lab)
        return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=1000, help="scheduled jobs (1000)")
    parser.add_argument("--stacks", type=int, default=100, help="followed stacks (100)")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    asked = parser.parse_args()
    found = measure(asked.count, asked.stacks)
    if asked.json:
        print(json.dumps({"percent_of_a_core": found, "goal_more_percent": GOAL_PERCENT}))
        return
    for what, percent in found.items():
        print(f"{what.replace('_', ' '):<24}{percent:6.2f} % of a core ({percent - found['empty']:+.2f})")


if __name__ == "__main__":
    main()
