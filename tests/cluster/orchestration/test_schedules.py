"""Scheduled jobs and notifications with real daemons, containers, Apprise, and a receiver on a node of the lab."""

import json

import docker

from flota.v1.schedules_pb2 import JobRun
from tests.cluster.orchestration.jobs import JOB, history
from tests.cluster.swarm import LabSwarm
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
NEVER = ("--schedule", "0 3 29 2 *", "--time-zone", "Europe/Madrid")


def test_runs_and_their_notifications(lab):
    m1 = lab.nodes["m1"]
    with LabSwarm(lab) as swarm, receiver(lab.nodes["w1"]) as (url, messages):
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
