"""Release commands, canaries, one-off tasks and scheduled runs, as tables of situations."""

import pytest

from flota.manager.orchestrator import one_offs, reaper, runs
from flota.manager.orchestrator.rollout import gate_status
from flota.specs.schedules import RETRIES
from flota.v1.releases_pb2 import Gate
from flota.v1.task_states import CANARY_SLOTS
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.tables import SHUTDOWN


def closed_gate(case: Situation) -> str:
    gate_status.close(case.web)
    stage = Gate.Stage.Name(case.web.gate.stage)
    return f"{stage} {case.web.gate.attempt} {gate_status.has_not_passed(case.web, case.web.spec)}"


def release_task(case: Situation) -> str:
    [task] = [task for group in case.tables.decide().groups for task in group.create]
    return f"{len(task.spec.container.pre_start)} {len(task.spec.container.mounts)} {task.runs_only_steps}"


def test_a_release_command_runs_once_and_within_its_limits():
    table = """
        web=release-stage task=old                                             | the release command runs
        web=release-stage,update-paused task=old                                      |
        web=gate.stage:STAGE_RELEASE task=old                            | update in progress
        web=at-release-barrier task=old                                          | waits for the other services *
        web=release-stage,updating task=old task2=release-command                      |
        web=release-stage,updating task=old task2=release-command,stopped,by-service-stop | the release command runs
        web=release-stage,updating task=old task2=release-command,failed               | * the release command failed: *
        web=release-stage,updating task=old task2=release-command,lost | * was lost with its node, and may have run
        web=release-stage,updating task=old task2=release-command,on-n2 | * was lost with its node, and may have run
        web=release-stage,updating,spec.release.timeout.seconds:9 task=old task2=release-command
            | * did not end within 9s
        web=release-stage,updating,deadline-10s task=old task2=release-command       |
        web=release-stage,updating,deadline-10s task=old task2=release-command,unschedulable
            | * did not start within 10s: full
        web=release-stage,updating,deadline-10s task=old task2=release-command,starting n1=unknown | * does not answer*
        web=release-stage,updating task=old task2=release-command,of-other-attempt
            | waits for the previous release command to end
        web=release-stage,updating,deadline-10s task=old task2=release-command,of-other-attempt
            | * has not ended within 5m10s
        web=release-stage,updating task=old task2=release-command,told-to-stop | * did not end within 5m0s
        web=release-stage,updating task=old task2=release-command,pending                 |
        web=release-stage,updating task=old task2=release-command,complete,of-other-attempt | the release command runs
        web=release-stage,updating,deadline-10s task=old task2=release-command,starting | * did not start within 10s:
    """
    check(table, Situation.update_message)


def test_an_obsolete_release_command_is_cancelled_only_before_its_start():
    table = """
        web=gate:{} task2=release-command                             |
        web=gate:{} task2=release-command,preparing                   | task2 SHUTDOWN (it is not needed any longer)
        web=gate:{} task2=release-command,complete                    | task2 SHUTDOWN (it succeeded)
        web=release-stage,updating task=old task2=release-command,preparing |
        web=gate:{},deadline-10s task2=release-command,preparing | task2 SHUTDOWN (it did not start within *)
        web=gate:{} task2=release-command,starting                 |
    """
    check(table, Situation.writes)


def test_a_canary_step_starts_and_ends():
    table = """
        web=canary-stage,updating task=old                                           | the canary: its tasks start
        web=canary-stage,canary-stage,updating task=old | step 1 of 2 of the canary: its tasks start
        web=canary-stage,updating task=old task2=canary | the canary gets 10 % of the requests for 1m0s
        web=manual-canary,counting-since-100s-ago,updating task=old task2=canary,confirmed
            | * until: flota service promote web
        web=canary-stage,updating task=old task2=canary,failed                       | * task web.canary-1 failed: *
        web=canary-stage,updating task=old task2=canary,failed,of-other-attempt        | the canary: its tasks start
        web=canary-stage,updating task=old task2=canary,old                          | the canary: its tasks start
        web=canary-stage,updating task=old task2=canary,on-n2 n2=drained                | the canary: its tasks start
        web=canary-stage,updating,deadline-10s task=old task2=canary,unschedulable | * was not ready within 10s: full*
        web=canary-stage,update-paused,deadline-10s task=old task2=canary,unschedulable   |
        web=canary-stage,updating,deadline-10s task=old task2=canary n1=unknown    | * was not ready within 10s*
        web=canary-stage,updating,deadline-10s task=old task2=canary n1=unknown,since-10s-ago
            | the canary: its tasks start
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary                     | the canary gets *
        web=canary-stage,counting-since-100s-ago,updating,deadline-10s task=old task2=canary
            | * was not confirmed as running *
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary,confirmed
            | * too few requests to judge the canary: 0 of 100
        web=canary-stage,counting-since-100s-ago,update-paused task=old task2=canary,confirmed             |
        web=canary-stage,updating task=old task2=canary,on-trial               | the canary: its tasks start
        web=canary-stage,counting-since-100s-ago,updating task=old task2=canary,starting      |
        web=canary-stage,counting-since-100s-ago,updating,gate.canary:{requests:9;errors:9} task=old
            | * the canary is worse: *
        web=canary-stage,updating,gate.canary:{requests:9;errors:9} task=old   | the canary: its tasks start
        web=canary-stage,counting-since-100s-ago,updating,gate.canary:{requests:4;errors:4} task=old
            task2=canary,confirmed | * is worse: *
        web=canary-stage,counting-since-100s-ago,updating,spec.canary.min_requests:0 task=old task2=canary,confirmed
            | the canary gets *
        web=canary-stage,updating,counting-since-1s-ago task=old task2=canary,confirmed | the canary gets *
        web=canary-stage,updating task=old,failed,told-to-stop task2=old | the canary: its tasks start
        web=canary-stage,updating task=old task2=canary,complete | the canary: its tasks start
        web=canary-stage,updating,monitor-0s task=old task2=canary,exited-after-1s      | * exited with status 0
        web=canary-stage,updating,monitor-60s task=old task2=canary,complete  | * exited with status 0
        web=canary-stage,updating,previously-old task=old,failed,told-to-stop task2=old task3=canary,failed
            | the canary: its tasks start
        web=canary-stage,updating,deadline-10s task=old task2=canary,on-trial,asked-to-confirm | * that it runs
        web=canary-stage,updating,2-replicas,spec.canary.steps.percent:100,gate.step:1 task=old task2=canary
            | *: its tasks start
        web=canary-stage,updating,2-replicas,spec.canary.steps.percent:100,gate.step:1,deadline-10s task=old
            task2=canary
            | *: its tasks start
        web=canary-stage,updating,2-replicas,spec.canary.steps.percent:100,gate.step:1,counting-since-100s-ago task=old
            task2=canary
            | * gets 100 % *
        web=canary-stage,counting-since-100s-ago,updating,needs-db-started db task=old task2=canary | the canary gets *
        web=canary-stage,updating,deadline-10s task=old task2=canary,on-trial n1=unknown,since-10s-ago
            | * was not ready *
        web=canary-stage,updating,deadline-10s task=old task2=canary,just-started n1=unknown
            | the canary: its tasks start
        web=canary-stage,updating,previously-old task=old,failed,told-to-stop task2=old
            task3=canary,failed,ended-75s-ago
            | the canary: its tasks start
    """
    check(table, Situation.update_message)


def test_a_one_off_task_ends_only_with_its_program_or_its_node():
    table = """
        web=0-replicas task=one-off                 |
        web=0-replicas task=one-off n1=down         |
        web=0-replicas task=one-off,complete        | task SHUTDOWN (it has ended)
        web=0-replicas task=one-off,pending         | task SHUTDOWN (it got no node within 60 s)
        web=0-replicas task=one-off,pending,just-started   |
        web=0-replicas task=one-off n1=none         | task SHUTDOWN (its node was lost)
        web=0-replicas task=one-off n1=down,drained | task SHUTDOWN (its node was lost)
        web=0-replicas task=one-off n1=drained      | task SHUTDOWN (its node is drained)
    """
    check(table, Situation.writes)


def test_a_one_off_task_keeps_its_volume_until_it_ends():
    table = """
        task=one-off                                      |
        task=one-off,one_off.sole_volumes:'data'          | the end of task web.run-1, which has volume data
        task=one-off,one_off.sole_volumes:'data',complete |
    """
    check(table, lambda case: one_offs.waits_for(case.tasks))


def test_the_runs_of_a_scheduled_job_do_not_overlap():
    table = """
        web=job,scheduled task=none                                  |
        web=job,scheduled task=one-off                               |
        web=job,scheduled                                            | task REMOVE
        web=job,run-finished                                                  | task SHUTDOWN (its run is over)
        web=job,run-finished task=stopped                                     |
        web=job,run-finished task=presumed-lost n1=down                       | task SHUTDOWN
        web=job,run-active                                                 |
        web=job,run-active task=none n2                                    | create new COMPLETE
        web=job,run-active task=removed,slot2,of-earlier-run        |
        web=job,run-active task=removed,slot2,of-earlier-run,failed | create new COMPLETE
        web=2-replicas,run-active task=none                                       | create new COMPLETE
        web=global,run-active task=none n2                                 | create new COMPLETE, create new COMPLETE
    """
    check(table, Situation.writes)


def test_history_that_a_decision_needs_is_kept():
    table = """
        task=stopped task2=stopped                                    | task
        task=failed task2                                             |
        task=told-to-stop task2                                           |
        task=told-to-stop task2 n1=none                                   | task
        task=told-to-stop,holds_lease:true task2 n1=none                  |
        task=one-off,stopped                                          | task
        task=stopped task2 web=scheduled                              |
        task=stopped,resumed_at.seconds:990 task2                     |
        task=told-to-stop,complete task2                                  | task
        task=told-to-stop,complete task2 web=job                          |
        task=told-to-stop,failed task2 web=updating                       |
        task=told-to-stop,failed,moved task2                              | task
        task=told-to-stop,failed,moved,ended-99s-ago task2 |
        task=told-to-stop,exited-after-1s,failed,moved task2=just-started           |
        task=told-to-stop,exited-after-1s,failed,moved task2=created-in-250s | task
        task=told-to-stop,exited-after-1s task2                              | task
        task=told-to-stop,pending task2                                        | task
        task=told-to-stop,failed task2 web=job                                 | task
        task=told-to-stop,failed,moved,ended-90s-ago task2      | task
        task=told-to-stop,failed task2 web=update-completed                           | task
        task=told-to-stop,failed task2 web=update_status.failed_task_id:'task' |
    """
    check(table, lambda case: " ".join(task.id for task in reaper.surplus(case.tasks, 0, case.tables)))


def test_a_new_version_closes_the_gate():
    table = """
        web                                                 | STAGE_OPEN 0 False
        web=gate.unpassed:'other'                           | STAGE_OPEN 1 False
        web=pre-start-step                                            | STAGE_RELEASE 1 True
        web=canary-stage                                          | STAGE_CANARY 1 True
        web=canary-stage,previous_spec.task.container.image:'new' | STAGE_CANARY 1 False
    """
    check(table, closed_gate)


def test_the_stage_after_a_release_command():
    table = """
        web=release-stage                           | STAGE_OPEN
        web=release-stage,gate.barrier:STAGE_CANARY | STAGE_WAITING
        web=canary-stage,gate.barrier:STAGE_CANARY  | STAGE_CANARY
    """
    check(table, lambda case: Gate.Stage.Name(gate_status.at_step(case.web, 0, "", 1000).gate.stage))


def test_a_canary_has_passed_after_its_last_step():
    table = """
        web                   | True
        web=release-stage           | False
        web=at-release-barrier        | True
        web=canary-stage,at-release-barrier | False
    """
    check(table, lambda case: gate_status.has_passed_canary(case.web))


def test_the_release_task_runs_the_steps_of_its_service():
    table = """
        task=none web=release-stage,nfs-volume                 | 0 0 False
        task=none web=release-stage,pre-start-step,nfs-volume,2-replicas        | 1 1 False
        task=none web=gate.stage:STAGE_RELEASE,pre-start-step | 1 0 True
    """
    check(table, release_task)


@pytest.mark.parametrize(("limit", "removed"), [(-1, [0]), (0, [0, 1, 3]), (2, [0, 1])])
def test_the_newest_runs_and_the_last_failed_one_keep_their_tasks(limit, removed):
    case = Situation(f"web=job task=none cluster=spec.orchestration.task_history_retention_limit:{limit}")
    for number, state in enumerate(["STATE_FAILED", "STATE_TIMED_OUT", "STATE_SUCCEEDED", "STATE_SUCCEEDED"], 1):
        case.web.schedule_status.history.add(iteration=number, state=state, started_at={})
    case.web.schedule_status.history.add(state="STATE_SKIPPED")
    for number in range(5):
        case.tables.task(1, SHUTDOWN, SHUTDOWN).job_iteration.index = number
    assert sorted(group.update[0].job_iteration.index for group in runs.retire(case.web, case.world)) == removed


def test_a_run_keeps_its_spec_knows_its_name_and_has_limited_retries():
    def job_of(case):
        job = runs.as_job(case.web)
        task = job.spec.task
        return f"{task.container.image} {job.spec_version.index} {task.restart.max_attempts} {task.container.env[0]}"

    table = f"""
        web=job,run-active,max-1-restart                                            | new 2 1 FLOTA_RUN=*
        web=job,run-active,schedule_status.active_spec.task.container.image:'old' | old 0 {RETRIES} FLOTA_RUN=*
    """
    check(table, job_of)


def test_a_canary_says_why_it_stops():
    table = """
        web=canary-stage,update-failed task=old task2=canary                  | task2 SHUTDOWN (its update has ended)
        web=canary-stage,update-paused task=old task2=canary,old task3=canary
            | web, task2 SHUTDOWN (it cannot go on as a canary)
    """
    check(table, Situation.writes)


def test_a_new_canary_takes_an_unused_slot():
    table = """
        web=canary-stage,update-paused task=old                      | 1
        web=canary-stage,update-paused task=old task2=canary,stopped | 2
    """
    check(table, lambda case: case.tables.decide().groups[0].create[0].slot - CANARY_SLOTS)


def test_a_step_that_fails_starts_no_more_canaries():
    case = Situation(
        "web=canary-stage,counting-since-100s-ago,updating,deadline-10s,2-replicas task=old "
        "task2=old,slot2 task3=canary,starting"
    )
    case.web.spec.canary.steps[0].percent = 100
    assert case.task_writes() == "task3 SHUTDOWN"
