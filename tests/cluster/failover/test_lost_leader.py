"""The leader dies during seven operations. Simulations check each of them at many more moments."""

import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.cluster.failover import deploys, pagers, schedules, streams, volumes
from tests.cluster.failover.stages import Stage
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

OPERATIONS = (
    deploys.deploy_survives_its_client_and_its_leader,
    deploys.webhook_triggers_a_deploy_that_the_next_leader_finishes,
    pagers.next_leader_resolves_an_incident_and_heartbeats_end_with_the_quorum,
    schedules.dead_leader_is_reported_once_and_no_run_is_duplicated,
    streams.logs_events_and_stats_continue,
    volumes.next_leader_finishes_a_move,
    volumes.next_leader_retries_a_backup,
)


def leader(swarm):
    return next((name for name, node in swarm.nodes("m2").items() if node.manager_status.leader), "")


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.needs("docker", "git", "restic")
def test_operations_continue_under_the_next_leader(make_lab, tmp_path):
    lab = make_lab(3, 1)
    with LabSwarm(lab) as swarm, ExitStack() as stack, ThreadPoolExecutor(len(OPERATIONS)) as pool:
        waiting = {stack.enter_context(closing(operation(swarm, tmp_path))): Stage.PREPARE for operation in OPERATIONS}

        def run(stage):
            running = {steps: pool.submit(next, steps, None) for steps in waiting if waiting[steps] is stage}
            waiting.update({steps: future.result() for steps, future in running.items()})

        run(Stage.PREPARE)
        run(Stage.BEFORE_KILL)
        assert leader(swarm) == "m1"
        lab.kill("m1")
        wait_until(lambda: swarm.ready("m2") and leader(swarm) in ("m2", "m3"), "a new leader")
        run(Stage.KILLED)
        lab.start("m1")
        wait_until(lambda: "m1" in swarm.ready("m2"), "m1 is back")
        lab.upgrade(leader(swarm), Path(sys.prefix))
        run(Stage.RESTARTED)
        run(Stage.LAST)
        assert not any(waiting.values())
