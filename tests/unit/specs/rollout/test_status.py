"""What a rollout and a drain say about a service, as tables of situations."""

from flota.specs.rollout import slots, status, updates
from flota.specs.rollout.drains import drain_of
from flota.specs.rollout.shortfalls import shortfall_of
from flota.v1.rollouts_pb2 import Rollout
from tests.unit.manager.orchestrator.situations import Situation, check


def rollout(case: Situation) -> Rollout:
    return status.evaluate(case.web, case.tasks, case.nodes, None, case.world.now).rollout


def outcome(case: Situation) -> str:
    result = rollout(case)
    phase = (
        "converged" if status.is_converged(result) else Rollout.Phase.Name(result.phase).removeprefix("PHASE_").lower()
    )
    return "; ".join(filter(None, (phase, result.message, *result.skipped)))


def shortfall(case: Situation) -> str:
    result = shortfall_of(case.web, case.tasks, case.nodes, lambda _: True)
    return f"{Rollout.Phase.Name(result.phase).removeprefix('PHASE_')} {result.message}" if result else ""


def times(case: Situation) -> str:
    result = status.evaluate(case.web, case.tasks, case.nodes, None, case.world.now)
    return f"{result.rollout.last_progress_at.seconds} {result.rollout.succeeded_at.seconds} {result.next_check}"


def drain(case: Situation) -> str:
    result = drain_of(case.n1, case.tasks)
    notes = [f"{failed.id} loops" for _, failed in result.crash_loops] + [f"skips {task.id}" for task in result.skipped]
    return "; ".join([*(why for _, why in result.left), *notes])


def test_the_outcome_of_a_replicated_service():
    table = """
        task                                       | converged
        task=none                                  | progressing
        task=old                                   | progressing
        task task2=slot2,unschedulable             | progressing; task web.2 has no node: full
        task=starting                              | progressing; task web.1 on n1 is starting
        task=pending,status.message:'queued'       | progressing; task web.1 is pending: queued
        task=held,after-1-restarts              | progressing; * is restarting
        task=held,after-1-restarts,moved        | progressing; * is ready
        task=held,after-1-restarts,standby      | progressing; * is ready
        task=preparing,after-1-restarts         | progressing; * is preparing
        task=unschedulable                         | blocked; task web.1 has no node: full
        task=unready                             | blocked; task web.1 on n1 fails its health check
        task=waits-for-ports,ports-closed | progressing; * is starting
        task=held,crash-looping                          | blocked; task web.1 failed 3 times
        task=held,crash-looping web=updating             | progressing; *
        task=complete,told-to-stop task2=held,crash-looping  | blocked; * 3 times (last on n1): it exited with status 0*
        task=failed,told-to-stop web=no-restart        | failed; * failed once (last on n1): no reason given
        task=failed,told-to-stop,older-spec-version web=no-restart | failed; * has ended and will not be restarted: *
        task=stopped web=no-restart                | failed; * has ended and will not be restarted: *
        task=stopped,by-service-stop web=no-restart   | progressing; *
        task=failed,told-to-stop,old web=no-restart    | progressing
        task=failed web=no-restart                 | progressing; *
        task=failed,told-to-stop                       | progressing; *
        task=told-to-stop web=no-restart               | progressing; waits for task web.1 on n1 to stop
        task=complete web=no-restart               | converged; 1 of 1 tasks have exited with status 0*
        task task2=prepared-move                            | converged
        task task2=slot2,removed                   | progressing; waits for task web.2 on n1 to stop
        task task2=slot2,removed,on-n2                | converged
        task task2=canary,removed                  | converged
        task task2=slot2,removed,on-n2 n2=down | converged; tasks that should stop may still run on unreachable node n2
        task task2=old,told-to-stop,on-n2 n2=down | converged; an earlier version may still run on unreachable node n2
        task task2=old,stopped,on-n2 n2=down          | converged
        task task2=old,canary,on-n2 n2=down           | converged
        task task2=told-to-stop,on-n2 n2=down             | converged
        web=stopped                                | progressing; waits for task web.1 on n1 to stop
        web=stopped n1=down                        | converged; tasks that should stop *
        n1=down                                    | blocked; task web.1 waits for node n1, which is unreachable
        n1=down task=presumed-lost                 | blocked; task web.1 waits for node n1, which is unreachable
        n1=down task=told-to-stop                      | progressing; *
        task=status.boot_id:'earlier'              | progressing; *
        web=2-replicas task2=slot2,unschedulable          | blocked; *
        web=2-replicas task2=slot2,unschedulable,older-spec-version
            | converged; skipped 1 of 2 slots: task web.2 has no node: full
        web=2-replicas task2=slot2,unschedulable,old      | blocked; *
        web=2-replicas task2=slot2,starting,older-spec-version        | progressing; *
        web=2-replicas,updating task2=slot2,unschedulable,older-spec-version | blocked; *
        web=2-replicas,update-completed task2=slot2,unschedulable,replaces-task | converged; skipped *
        web=2-replicas,update-completed task2=slot2,unschedulable,replaces-task,just-started | blocked; *
        web=updating                               | progressing; waits for the monitor time or the delay of its update
        web=updating task=blocked_by:'db'          | blocked; waits for db
        task=blocked_by:'db' task2=slot2           | blocked; waits for db
        task=blocked_by:'db' web=2-replicas               | progressing
        web=waits-for-db task=none               | blocked; waits for db
        web=update-failed                                 | failed; service update paused: crash
        web=update-failed,rollback-paused | failed; service rollback paused: crash
        web=update-paused                                 | blocked; service update paused:
        web=rolled-back                            | failed; service rolled back: crash
        web=release-stage                                | progressing
        web=at-release-barrier                             | blocked
        web=canary-stage,counting-since-100s-ago                        | progressing
        web=manual-canary                          | progressing
        web=manual-canary,counting-since-100s-ago                 | blocked
        task=error-deaf,predecessor_ports:80 | converged; task web.1 on n1 is running: deaf
        task=error-deaf,listen-timed-out | converged; * deaf
        task=error-deaf,predecessor_ports:80,status.container.healthy:true | converged
        task=predecessor_ports:80                  | converged
        web=update_status.state:STATE_ROLLBACK_COMPLETED              | converged
        web=update_status:{state:STATE_PAUSED;failure:'it\\40waited'} | blocked; *
        web=update-paused,rollback-paused          | failed; *
        task=starting,after-3-restarts                             | progressing; *
        task=starting,status.boot_id:'earlier'                        | progressing; * is starting
        web=updating task=ports-closed                     | progressing; task web.1 on n1 listens on none of *
        web=updating task=ports-closed,on-trial            | progressing; task web.1 on n1 listens on none of *
        web=updating task=ports-closed,error-late | progressing; * is running: late
    """
    check(table, outcome)


def test_the_outcome_of_a_global_service_or_a_job():
    table = """
        web=global n2                                            | progressing
        web=global n2=drained                                    | converged
        web=global,needs-n1 n2                                   | converged
        web=global,needs-n1 n2=down                              | converged
        web=global n2=down                                       | converged; skipped unreachable node n2
        web=global n2=down task2=on-n2                              | converged
        web=global n2=paused                                     | converged; skipped paused node n2
        web=global n2=paused task2=on-n2                            | converged
        web=global n2=paused task2=on-n2,old                        | converged; skipped paused node n2
        web=global n2=paused task2=on-n2,failed                     | converged; skipped paused node n2
        web=global n2=paused task2=on-n2,told-to-stop                   | converged; skipped paused node n2
        web=global n2 task2=on-n2,stopped                           | progressing; task web.n2 is shutdown
        web=global,no-restart n2 task2=on-n2,stopped                | converged
        web=global,no-restart n2 task2=on-n2,stopped,old            | progressing
        web=global,no-restart n2 task2=on-n2,stopped,by-service-stop   | progressing; *
        web=global,needs-n2 task=none                            | converged; no node takes its tasks now*
        web=global,needs-n2,updating                             | blocked; no available node satisfies *
        web=global-job,needs-n2 task=none                        | failed; the job has not run: *
        web=global-job task=none n1=drained                      | blocked; no available node satisfies *
        web=global-job task=complete n1=down                     | converged
        web=global-job task=complete n2=down task2=on-n2 | converged; the job has not completed on unreachable node n2
        web=global-job task=complete n2=drained task2=on-n2,stopped | converged
        web=job                                                  | progressing; task web.1 on n1 is running
        web=job task=complete                                    | converged
        web=job task=complete,of-earlier-run              | progressing
        web=job n1=down                                          | blocked; *, which is unreachable
        web=job n1=down task=presumed-lost          | blocked; * (* run the job again: flota service update --force web)
        web=job task=starting,after-3-restarts                        | blocked; * failed 3 times
        web=job task=failed,told-to-stop task2                               | progressing; * is running
        web=global-job task=complete n2=down task2=on-n2,stopped,of-earlier-run | converged; skipped unreachable *
    """
    check(table, outcome)


def test_long_work_and_expected_pauses_extend_a_wait():
    table = """
        web=grace-period-30s,health-check                              | False 0
        web=grace-period-30s task=told-to-stop                        | False 30
        web=grace-period-30s task=stopped                         | False 0
        web=grace-period-30s task=told-to-stop n1=down                | False 0
        web=health-check task=starting                      | False 40
        task=preparing                                 | True 0
        task=held                                      | False 0
        task=release-command                                   | True 0
        web=job                                        | True 0
        web=canary-stage,counting-since-100s-ago                            | True 0
        web=updating,spec.rollback.delay.seconds:9     | False 5
        web=rolling-back,spec.rollback.delay.seconds:9 | False 14
    """
    check(table, lambda case: f"{rollout(case).working} {rollout(case).expected_pause.seconds}")


def test_the_step_of_a_rollout():
    table = """
        web                 | STEP_MONITORING
        web=updating        | STEP_REPLICAS
        web=rolling-back    | STEP_ROLLBACK
        web=release-stage         | STEP_RELEASE_COMMAND
        web=release-stage,stopped | STEP_REPLICAS
        web=canary-stage          | STEP_CANARY
    """
    check(table, lambda case: Rollout.Step.Name(rollout(case).step))


def test_a_dependency_is_met_without_the_slots_that_have_no_node():
    table = """
        web=0-replicas task=none                                     | True
        web=global n1=drained                                  | False
        task=old                                               | False
        task=unready                                         | True
        task=told-to-stop                                          | False
        task=unschedulable                                     | False
        n1=down                                                | False
        web=2-replicas task2=slot2,starting                           | False
        web=2-replicas task2=slot2,unschedulable                      | True
        web=2-replicas task2=slot2,unschedulable task3=slot2,old      | False
        web=2-replicas task2=slot2,on-n2 n2=down                         | True
        web=2-replicas,updating task2=slot2,unschedulable             | False
        web=2-replicas,updating task2=slot2,unschedulable task=proven | True
        web=updating task=proven                               | False
        web=job task=none                                      | False
    """
    check(
        table, lambda case: slots.is_met(case.web, slots.survey(case.web, case.tasks, case.nodes), slots.Goal.STARTED)
    )


def test_a_job_has_failed_when_nothing_is_left_to_finish():
    table = """
        web=job,no-restart task=failed,told-to-stop             | True
        web=job,no-restart task=failed,told-to-stop task2=slot2 | False
        web=job,no-restart task=complete                    | False
        web=job,no-restart,scheduled task=failed,told-to-stop   | False
        web=no-restart task=failed,told-to-stop                 | False
    """
    check(table, lambda case: slots.is_failed_job(case.web, case.tasks, case.nodes))


def test_a_drain_says_why_a_task_is_left():
    table = """
        task                                                       | it waits for its turn
        task=stopped                                               |
        task=on-n2                                                    |
        n1=down                                                    | skips task
        task=told-to-stop                                              | it is stopping
        task2=on-n2,slot2,blocked_by:'db' task3=on-n2                    | it waits for db
        task2=prepared-move,on-n2                                              | its replacement task is ready
        task2=prepared-move,on-n2,failed | its replacement task failed: no reason given
        task2=prepared-move,on-n2,failed,crash-looping | its replacement task failed: no reason given; task2 loops
        task2=prepared-move,on-n2,crash-looping                                      | its replacement task is ready
        task2=prepared-move,on-n2,failed,crash-looping task=told-to-stop                 | it is stopping
        task2=on-n2,slot2,held                                        | it waits for its turn
        task2=on-n2,slot2,retries-move,held                            | it waits for task web.2, which has moved, * (*)
        task2=on-n2,slot2,retries-move,held,crash-looping | it waits for task web.2, * (*); task2 loops
        task2=on-n2,slot2,retries-move,held,moved                      | it waits for task web.2, * (*)
        task2=on-n2,slot2,retries-move,held task=told-to-stop              | it is stopping
        task2=on-n2,slot2,retries-move,held task3=on-n2,slot3,moved,held | it waits for its turn
        task2=on-n2,slot2,retries-move,held task3=on-n2,slot3,moved      | it waits for task web.2, * (*)
        task2=on-n2,slot2,retries-move,held task3=on-n2,slot3,held       | it waits for task web.2, * (*)
        task2=on-n2,slot2,retries-move,held task3=on-n2,replaces-task         | its replacement task is running
        task2=on-n2,slot2,retries-move,failed                          | it waits for its turn
        task2=on-n2,slot2,retries-move,told-to-stop                        | it waits for its turn
        task2=on-n2,slot2,retries-move,failed,told-to-stop                 | it waits for task web.2, * (*); task2 loops
        task2=on-n2,slot2,retries-move,failed,told-to-stop task3=on-n2,slot2  | it waits for its turn
    """
    check(table, drain)


def test_what_a_service_lacks():
    table = """
        task=old                                             |
        task=complete web=no-restart                         |
        task=none                                            | PROGRESSING service web has no ready task
        task=none web=release-stage                                | FAILED *
        web=2-replicas                                              | PROGRESSING service web has 1 of 2 tasks
        task=starting,error-slow                    | PROGRESSING * is starting: slow
        task=preparing,error-denied                 | BLOCKED *
        task=starting,after-1-short-runs                  | BLOCKED *
        task=unready,old                                   | BLOCKED *
        n1=down                                              | BLOCKED *
        task=failed,told-to-stop                                 | FAILED * is failed
        task=starting,crash-looping                                | FAILED *
        task=waits-for-ports,ports-closed,error-deaf | BLOCKED *
        task=failed,told-to-stop task2=starting                  | PROGRESSING *; the last one failed: *
        task=failed,told-to-stop task2=unschedulable             | BLOCKED * has no node: full
    """
    check(table, shortfall)


def test_the_advice_after_an_update():
    table = """
        web=update-failed                  | To try again
        web=update-paused,has-previous-spec | To go on, To go back
        web=update-failed,canary-stage           | To update anyway, To try again
        web=update-completed               |
    """
    check(table, lambda case: ", ".join(line.partition(":")[0] for line in updates.advice(case.web)))


def test_the_times_of_a_rollout():
    table = """
        task                                                    | 900 0 1005.0
        task=starting                                           | 950 0 None
        task=just-started task2=stopped                                | 999 0 1005.0
        task=proven                                             | 900 1000 None
        web=job task=complete,running_since_on_node.seconds:950 | 950 1000 None
    """
    check(table, times)
