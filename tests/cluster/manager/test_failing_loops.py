"""A defect in one loop of the leader does not stop the others, on real managers with real workers."""

import re

import pytest

from flota.v1.types_pb2 import TASK_STATE_RUNNING
from tests.cluster.manager.faults import LoopFaults, lab_with_faults
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

STACK = """
services:
  web:
    image: busybox
    command: sleep 9999
    stop_signal: SIGKILL
    environment: {{VERSION: "{}"}}
    deploy: {{placement: {{constraints: [node.role == worker]}}, update_config: {{monitor: 0s}}}}
"""


def leader(swarm):
    return next((name for name, node in swarm.nodes().items() if node.manager_status.leader), "")


def sessions_opened(node):
    metrics = node.exec(["busybox", "wget", "-qO-", "http://127.0.0.1:9323/metrics"]).stdout
    return re.search(r"^flota_dispatcher_registrations_total (.*)", metrics, re.M)[1]


def runs_version(swarm, version):
    return any(
        task.status.state == TASK_STATE_RUNNING and f"VERSION={version}" in task.spec.container.env
        for task in swarm.tasks("app_web")
    )


@pytest.mark.slow
def test_sessions_leadership_and_deploys_survive_a_failure_of_each_controller(tmp_path):
    faults = LoopFaults(tmp_path)
    with lab_with_faults(2, 1, tmp_path) as lab, LabSwarm(lab) as swarm:
        m1 = lab.nodes["m1"]

        def deploy(version, *, as_stack=True):
            if as_stack:
                command = ["flota", "stack", "deploy", "--detach", "--resolve-image", "never", "-c", "-", "app"]
                m1.exec(command, input=STACK.format(version))
            else:
                m1.flota("service", "update", "--detach", "--env-add", f"VERSION={version}", "app_web")
            wait_until(lambda: runs_version(swarm, version), f"version {version} runs")

        deploy("first")
        assert leader(swarm) == "m1"
        sessions = sessions_opened(m1)
        controllers = [name for name in faults.loops("m1") if name != "scheduling"]
        assert {"notifications", "backups", "stacks", "copies"} < set(controllers)

        # A deploy uses these loops, so they fail one at a time. All others fail together.
        used = ["stacks", "image prefetch", "node calls"]
        for failing in [*([name] for name in used), sorted(set(controllers) - set(used))]:
            faults.begin("m1", *failing)
            deploy(f"while {failing[0]} fails", as_stack="stacks" not in failing)
            for name in failing:
                faults.end("m1", name)
            wait_until(lambda: set(controllers) <= set(faults.loops("m1")), "all loops run again")
            assert (leader(swarm), sessions_opened(m1)) == ("m1", sessions)
        deploy("after the restarts")

        faults.begin("m1", "scheduling")
        wait_until(lambda: faults.loops("m2"), "m2 takes over from a leader that cannot schedule")
        deploy("last")
