"""Updates that fail, wait or are paused, and crash loops, as a user sees them. Real containers in one lab."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from flota.v1.types_pb2 import TaskState
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

QUICK = ("--restart-delay", "0s", "--stop-signal", "KILL", "--env", "V=1")
PROGRAM = ("busybox:latest", "sh", "-c", '[ "$V" != bad ] || { echo no such file; exit 3; }; exec sleep 9999')


class Services:
    def __init__(self, swarm):
        self.swarm, self.node = swarm, swarm.lab.nodes["m1"]

    def __call__(self, *argv):
        return self.node.flota("service", *argv)

    def attempt(self, *argv):
        return self.node.exec(["flota", "service", *argv], check=False)

    def create(self, name, *argv, count=1):
        self("create", "-d", "--name", name, "--replicas", str(count), *QUICK, *argv, *PROGRAM)
        wait_until(lambda: self.swarm.running(name).total() == count, f"{name} runs")

    def status(self, name):
        return json.loads(self("inspect", name))[0].get("UpdateStatus", {})

    def running(self, name):
        lines = self("ps", "--format", "{{.ID}} {{.CurrentState}}", name).splitlines()
        return {line.split()[0] for line in lines if " Running" in line}


def test_updates_report_their_outcome_cause_and_remedy(make_lab):
    with LabSwarm(make_lab(1, 0)) as swarm:
        service = Services(swarm)
        for check in (failure_and_crash_loop, deadline, mistyped_port, pause_and_resume, rollback_of_a_scaling):
            check(service)


@pytest.mark.slow
def test_an_update_waits_for_a_node_that_is_late_to_notice_an_exit(make_lab):
    with LabSwarm(make_lab(1, 1)) as swarm:
        service = Services(swarm)
        for node in ("w1", "m1"):
            service.create(node, "--constraint", f"node.hostname=={node}", "--update-monitor", "1s")
            service("update", "-d", "--env-add", "V=2", node)
            wait_until(lambda node=node: service.status(node).get("State") == "completed", f"{node} is updated")
            assert all(task.HasField("confirmed_until") for task in swarm.tasks(node) if is_running(task))
        unnoticed_exit(service, "m1")
        unnoticed_exit_after_create(service)


def is_running(task):
    return task.status.state == task.desired_state == TaskState.TASK_STATE_RUNNING


@contextmanager
def killed_unnoticed(node, task):
    """Kill a task's container unnoticed, by suspending the monitor that reports exits to the worker."""
    pid = task.status.container.pid
    monitor = node.exec(["sh", "-c", f"sed -n 's/^PPid:\\s*//p' /proc/{pid}/status"]).stdout.strip()
    node.exec(["sh", "-c", f"kill -STOP {monitor}; kill -KILL {pid}"])
    try:
        yield
    finally:
        node.exec(["sh", "-c", f"kill -CONT {monitor}"])


def unnoticed_exit_after_create(service):
    flags = ("-q", "--name", "new", "--constraint", "node.hostname==m1", "--restart-condition", "none")

    def tasks():
        return list(filter(is_running, service.swarm.tasks("new")))

    with ThreadPoolExecutor(1) as thread:
        creating = thread.submit(service.attempt, "create", *flags, *PROGRAM)
        wait_until(tasks, "the task runs")
        with killed_unnoticed(service.node, tasks()[0]):
            wait_until(lambda: creating.done() or tasks()[0].HasField("confirmation_asked_at"), "the node is asked")
            assert not creating.done()
    assert creating.result().returncode == 1
    assert "task new.1 failed once" in creating.result().stderr


def unnoticed_exit(service, name):
    old = {task.id for task in service.swarm.tasks(name)}
    service("update", "-d", "--update-monitor", "5s", "--env-add", "V=3", name)

    def new():
        return [task for task in service.swarm.tasks(name) if task.id not in old and is_running(task)]

    wait_until(new, "the new task runs")
    with killed_unnoticed(service.node, new()[0]):
        wait_until(lambda: new()[0].HasField("confirmation_asked_at"), "the node is asked")
        assert service.status(name)["State"] == "updating"
    wait_until(lambda: service.status(name)["State"] != "updating", "the update has a verdict")
    assert service.status(name)["State"] == "paused"


def failure_and_crash_loop(service):
    service.create("bad", "--update-monitor", "30s", "--rollback-monitor", "0s")
    done = service.attempt("update", "-q", "--env-add", "V=bad", "bad")
    lines = done.stderr.splitlines()
    assert done.returncode == 1
    assert "service update paused: task bad.1 on m1 failed: exit code 3" in lines[0]
    assert "  no such file" in lines
    assert lines[-1] == "To go back: flota service rollback bad"
    wait_until(lambda: "s (crash loop)" in service("ps", "bad"), "the crash loop shows")
    service("rollback", "-d", "bad")
    wait_until(lambda: service.status("bad")["State"] == "rollback_completed", "it is back")


def deadline(service):
    service.create("large", "--update-failure-action", "rollback", "--update-deadline", "1s")
    before = service.running("large")
    done = service.attempt("update", "-q", "--reserve-memory", "4000G", "large")
    assert done.returncode == 1
    assert "service rolled back: task large.1 found no node within 1s: " in done.stderr
    assert "no suitable node (insufficient" in done.stderr
    assert service.running("large") == before


def mistyped_port(service):
    program = ("busybox:latest", "sh", "-c", "mkdir /w; echo $V >/w/index.html; exec httpd -f -p 80 -h /w")
    flags = ("--replicas", "2", "--publish", "8081:80", "--update-monitor", "0s", *QUICK)
    service("create", "-q", "--name", "site", *flags, *program)
    service("update", "-d", "--env-add", "V=2", "--wait-for-ports", "8081", "site")
    remedy = wait_until(
        lambda: re.search(r"flota service (update [^()]* site)", service.attempt("ps", "site").stderr),
        "it has a remedy",
    )
    service(*remedy[1].split())
    request = ["curl", "-fs", "--noproxy", "*", "-m", "5", f"http://{service.node.address}:8081/"]
    wait_until(lambda: service.node.exec(request, check=False).stdout == "2\n", "clients get the new version")
    assert len(service.running("site")) == 2
    service("rm", "site")


def pause_and_resume(service):
    service.create("held", "--update-monitor", "0s", "--update-delay", "1h", count=2)
    assert "has no update in progress to pause" in service.attempt("pause", "held").stderr
    before = service.running("held")
    service("update", "-d", "--env-add", "V=2", "held")
    wait_until(lambda: service.running("held") - before, "the first slot is updated")
    service("pause", "held")
    assert "stays paused" in service.attempt("update", "--update-delay", "0s", "--replicas", "3", "held").stderr
    wait_until(lambda: len(service.running("held")) == 3, "it is scaled")
    assert (service.status("held")["State"], len(service.running("held") & before)) == ("paused", 1)
    service("resume", "-q", "held")
    assert (service.status("held")["State"], service.running("held") & before) == ("completed", set())


def rollback_of_a_scaling(service):
    service("scale", "-d", "held=1")
    said = service.attempt("rollback", "-d", "held").stderr
    assert "only undoes a scaling (back from 1 to 3 replicas)" in said
    assert said.rstrip().endswith("flota service rollback --to 1 held")
