"""A scheduled job and a notifier, across two changes of the leader."""

from flota.v1.notifications_pb2 import ListNotifiersRequest
from flota.v1.schedules_pb2 import JobRun
from tests.cluster.failover.stages import Stage
from tests.cluster.orchestration.jobs import JOB, history
from tests.cluster.waiting import wait_until
from tests.cluster.webhook import receiver


def _outbox(swarm, name):
    notifiers = swarm.control("m2").ListNotifiers(ListNotifiersRequest(), timeout=60).notifiers
    return next(notifier.outbox for notifier in notifiers if notifier.name == name)


def dead_leader_is_reported_once_and_no_run_is_duplicated(swarm, folder):
    with receiver(swarm.lab.nodes["w1"]) as (url, messages):
        lab, m2 = swarm.lab, swarm.lab.nodes["m2"]
        m2.flota("notify", "add", "--name", "hook", "--on", "node", url)
        m2.flota("notify", "add", "--name", "wrong", "--on", "disk", f"{url}-of-old")
        m2.flota("notify", "test", "hook")
        refused = m2.exec(["flota", "notify", "test", "wrong"], check=False)
        assert (refused.returncode, "403" in refused.stderr) == (1, True)
        flags = ("--name", "tick", "--schedule", "@every 10s", "--constraint", "node.role==worker")
        m2.flota("swarm", "update", "--task-history-limit", "50")
        m2.flota(*JOB, *flags, "busybox", "sh", "-c", "echo $FLOTA_RUN")
        wait_until(lambda: history(swarm, "tick"), "a first run", step=1)

        yield Stage.KILLED
        wait_until(lambda: len(messages) == 2, "the new leader reports the old one", 120)
        # A leader that ends before it has recorded the delivery makes the next one repeat the message.
        wait_until(lambda: not _outbox(swarm, "hook"), "the delivery is recorded")
        yield Stage.RESTARTED
        wait_until(lambda: len(messages) == 3, "the return is reported", 120)
        lost = messages[1]["message"]
        assert lost.startswith("node m1 is lost")
        assert [one["message"] for one in messages[1:]] == [lost, f"Resolved: {lost.splitlines()[0]}"], messages

        runs = history(swarm, "tick", "m2")
        assert {run.state for run in runs} == {JobRun.STATE_SUCCEEDED}
        scheduled_times = [run.planned_at.seconds for run in runs]
        assert scheduled_times == list(range(scheduled_times[0], scheduled_times[-1] + 1, 10))
        logged = m2.flota("service", "logs", "--raw", "tick").split()
        assert len(runs) <= len(logged) == len(set(logged))
        for command in (("notify", "ls"), ("audit",), ("secret", "inspect", "notify-hook")):
            assert "t0ken" not in m2.flota(*command)
        assert not any("t0ken" in (node.disk / "log").read_text() for node in lab.nodes.values())
        m2.flota("service", "rm", "tick")
