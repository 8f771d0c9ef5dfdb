"""Scheduled jobs and notifications with real daemons, containers, Apprise, and a receiver on a node of the lab."""

import json
import sys
from pathlib import Path

import docker
import pytest

from flota.v1.control_pb2 import GetServiceRequest
from flota.v1.schedules_pb2 import JobRun
from tests.cluster.swarm import Swarm
from tests.cluster.waiting import wait_until
from tests.cluster.webhook import receiver

STACK = """
services:
  new:
    image: busybox
    deploy: {mode: global-job}
    x-flota: {schedule: 0 3 29 2 *, notify: false}
  old:
    image: busybox
    command: echo done
    deploy:
      replicas: 0
      restart_policy: {condition: none}
      labels: [swarm.cronjob.enable=true, swarm.cronjob.schedule=0 0 3 29 2 *]
"""
JOB = ("service", "create", "--mode", "replicated-job", "--restart-condition", "none")
NEVER = ("--schedule", "0 3 29 2 *", "--time-zone", "Europe/Madrid")


def history(swarm, name, via="m1"):
    service = swarm.control(via).GetService(GetServiceRequest(service_id=name), timeout=60).service
    return list(service.schedule_status.history)


def test_runs_and_their_notifications(lab):
    m1 = lab.nodes["m1"]
    with Swarm(lab) as swarm, receiver(lab.nodes["w1"]) as (url, messages):
        refused = m1.exec(["flota", "notify", "add", "slack://s3cret"], check=False)
        assert "invalid URL 'slack://…'" in refused.stderr
        assert "s3cret" not in refused.stderr
        m1.exec(["flota", "notify", "add", "--name", "hook", "--on", "run", "-"], input=f"{url}\n")
        try:
            m1.flota(*JOB, "--name", "tick", "--schedule", "@every 2s", "busybox", "sh", "-c", "echo at $FLOTA_RUN")
            m1.flota(*JOB, "--name", "bad", *NEVER, "--lost-after", "1m", "busybox", "sh", "-c", "echo no disk; exit 7")
            assert history(swarm, "bad") == []

            # Docker's client knows neither schedules nor --lost-after, and its updates must preserve both.
            client = docker.DockerClient(m1.environment()["DOCKER_HOST"])
            client.services.get("bad").force_update()
            client.close()
            done = m1.exec(["flota", "service", "run", "bad"], check=False)
            assert (done.returncode, done.stdout) == (7, "no disk\n")
            wait_until(lambda: messages, "the receiver hears of the failed run")
            assert [(one["type"], one["title"]) for one in messages] == [
                ("failure", "flota: run manual-1 of job bad failed")
            ]
            assert "\nreported: run manual-1 of job bad failed" in m1.flota("service", "explain", "bad")
            listed = m1.flota("service", "ls").splitlines()
            assert listed[0].endswith("LAST RESULT")
            assert listed[1].split()[-3:] == [listed[1].split()[-3][:4] + "-02-29T02:00:00Z", "failed", "(7)"]

            wait_until(lambda: [run.state for run in history(swarm, "tick")].count(JobRun.STATE_SUCCEEDED) > 1, "runs")
            m1.flota("service", "update", "--schedule", "", "tick")
            rows = map(json.loads, m1.flota("service", "runs", "--format", "json", "tick").splitlines())
            name = [row["Run"] for row in rows if row["State"] == "succeeded"][1]
            assert m1.flota("service", "runs", "--logs", name, "tick") == f"at {name}\n"

            deployed = m1.exec(["flota", "stack", "deploy", "-c", "-", "nightly"], input=STACK, timeout=60)
            assert "Next Run" in m1.flota("service", "inspect", "--pretty", "nightly_old"), deployed
            assert not m1.flota("service", "ps", "-q", "nightly_new", "nightly_old", check=False)
            assert m1.flota("service", "run", "nightly_old") == "done\n"
            m1.flota("stack", "rm", "nightly")
        finally:
            m1.flota("notify", "rm", "hook")


@pytest.mark.slow
def test_a_dead_leader_is_reported_once_and_no_run_is_duplicated(make_lab):
    with Swarm(make_lab(3, 1)) as swarm, receiver(swarm.lab.nodes["w1"]) as (url, messages):
        lab, m2 = swarm.lab, swarm.lab.nodes["m2"]
        m2.flota("notify", "add", "--name", "hook", url)
        m2.flota("notify", "add", "--name", "wrong", "--on", "disk", f"{url}-of-old")
        m2.flota("notify", "test", "hook")
        refused = m2.exec(["flota", "notify", "test", "wrong"], check=False)
        assert (refused.returncode, "403" in refused.stderr) == (1, True)
        flags = ("--name", "tick", "--schedule", "@every 10s", "--constraint", "node.role==worker")
        m2.flota("swarm", "update", "--task-history-limit", "50")
        m2.flota(*JOB, *flags, "busybox", "sh", "-c", "echo $FLOTA_RUN")
        wait_until(lambda: history(swarm, "tick"), "a first run")

        assert swarm.nodes()["m1"].manager_status.leader
        lab.kill("m1")
        wait_until(lambda: len(messages) == 2, "the new leader reports the old one", 120)
        lab.start("m1")
        wait_until(lambda: "m1" in swarm.ready("m2"), "m1 is back")
        leader = next(name for name, node in swarm.nodes("m2").items() if node.manager_status.leader)
        lab.upgrade(leader, Path(sys.prefix))
        wait_until(lambda: len(messages) == 3, "the return is reported", 120)
        lost = messages[1]["message"]
        assert lost.startswith("node m1 is lost")
        assert [one["message"] for one in messages[1:]] == [lost, f"Resolved: {lost.splitlines()[0]}"]

        runs = history(swarm, "tick", "m2")
        assert {run.state for run in runs} == {JobRun.STATE_SUCCEEDED}
        scheduled_times = [run.planned_at.seconds for run in runs]
        assert scheduled_times == list(range(scheduled_times[0], scheduled_times[-1] + 1, 10))
        said = m2.flota("service", "logs", "--raw", "tick").split()
        assert len(runs) <= len(said) == len(set(said))
        for command in (("notify", "ls"), ("audit",), ("secret", "inspect", "notify-hook")):
            assert "t0ken" not in m2.flota(*command)
        assert not any("t0ken" in (node.disk / "log").read_text() for node in lab.nodes.values())
