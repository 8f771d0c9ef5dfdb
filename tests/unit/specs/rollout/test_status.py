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
        task=held,restarts.attempts:1              | progressing; * is restarting
        task=held,restarts.attempts:1,moves        | progressing; * is ready
        task=held,restarts.attempts:1,standby      | progressing; * is ready
        task=preparing,restarts.attempts:1         | progressing; * is preparing
        task=unschedulable                         | blocked; task web.1 has no node: full
        task=unhealthy                             | blocked; task web.1 on n1 fails its health check
        task=waiting,closed | progressing; * is starting
        task=held,looping                          | blocked; task web.1 failed 3 times
        task=held,looping web=updating             | progressing; *
        task=complete,unwanted task2=held,looping  | blocked; * 3 times (last on n1): it exited with status 0*
        task=failed,unwanted web=no-restart        | failed; * failed once (last on n1): no reason given
        task=failed,unwanted,scaled web=no-restart | failed; * has ended and will not be restarted: *
        task=stopped web=no-restart                | failed; * has ended and will not be restarted: *
        task=stopped,with-service web=no-restart   | progressing; *
        task=failed,unwanted,old web=no-restart    | progressing
        task=failed web=no-restart                 | progressing; *
        task=failed,unwanted                       | progressing; *
        task=unwanted web=no-restart               | progressing; waits for task web.1 on n1 to stop
        task=complete web=no-restart               | converged; 1 of 1 tasks have exited with status 0*
        task task2=move                            | converged
        task task2=slot2,removed                   | progressing; waits for task web.2 on n1 to stop
        task task2=slot2,removed,n2                | converged
        task task2=canary,removed                  | converged
        task task2=slot2,removed,n2 n2=down     | converged; tasks that should stop may still run on unreachable node n2
        task task2=old,unwanted,n2 n2=down         | converged; an earlier version may still run on unreachable node n2
        task task2=old,stopped,n2 n2=down          | converged
        task task2=old,canary,n2 n2=down           | converged
        task task2=unwanted,n2 n2=down             | converged
        web=stopped                                | progressing; waits for task web.1 on n1 to stop
        web=stopped n1=down                        | converged; tasks that should stop *
        n1=down                                    | blocked; task web.1 waits for node n1, which is unreachable
        n1=down task=presumed-lost                 | blocked; task web.1 waits for node n1, which is unreachable
        n1=down task=unwanted                      | progressing; *
        task=status.boot_id:'earlier'              | progressing; *
        web=two task2=slot2,unschedulable          | blocked; *
        web=two task2=slot2,unschedulable,scaled   | converged; skipped 1 of 2 slots: task web.2 has no node: full
        web=two task2=slot2,unschedulable,old      | blocked; *
        web=two task2=slot2,starting,scaled        | progressing; *
        web=two,updating task2=slot2,unschedulable,scaled | blocked; *
        web=two,completed task2=slot2,unschedulable,replacing | converged; skipped *
        web=two,completed task2=slot2,unschedulable,replacing,young | blocked; *
        web=updating                               | progressing; waits for the monitor time or the delay of its update
        web=updating task=blocked_by:'db'          | blocked; waits for db
        task=blocked_by:'db' task2=slot2           | blocked; waits for db
        task=blocked_by:'db' web=two               | progressing
        web=waits_for:'db' task=none               | blocked; waits for db
        web=failed                                 | failed; service update paused: crash
        web=failed,update_status.state:STATE_ROLLBACK_PAUSED | failed; service rollback paused: crash
        web=paused                                 | blocked; service update paused:
        web=rolled-back                            | failed; service rolled back: crash
        web=release                                | progressing
        web=at-barrier                             | blocked
        web=canary,counting                        | progressing
        web=manual-canary                          | progressing
        web=manual-canary,counting                 | blocked
        task=status.error:'deaf',predecessor_ports:80 | converged; task web.1 on n1 is running: deaf
        task=status.error:'deaf',status.container.listen_timed_out:true | converged; * deaf
        task=status.error:'deaf',predecessor_ports:80,status.container.healthy:true | converged
        task=predecessor_ports:80                  | converged
        web=update_status.state:STATE_ROLLBACK_COMPLETED              | converged
        web=update_status:{state:STATE_PAUSED;failure:'it\\40waited'} | blocked; *
        web=paused,update_status.state:STATE_ROLLBACK_PAUSED          | failed; *
        task=starting,restarts.attempts:3                             | progressing; *
        task=starting,status.boot_id:'earlier'                        | progressing; * is starting
        web=updating task=closed                     | progressing; task web.1 on n1 listens on none of *
        web=updating task=closed,on_trial            | progressing; task web.1 on n1 listens on none of *
        web=updating task=closed,status.error:'late' | progressing; * is running: late
    """
    check(table, outcome)


def test_the_outcome_of_a_global_service_or_a_job():
    table = """
        web=global n2                                            | progressing
        web=global n2=drained                                    | converged
        web=global,needs-n1 n2                                   | converged
        web=global,needs-n1 n2=down                              | converged
        web=global n2=down                                       | converged; skipped unreachable node n2
        web=global n2=down task2=n2                              | converged
        web=global n2=paused                                     | converged; skipped paused node n2
        web=global n2=paused task2=n2                            | converged
        web=global n2=paused task2=n2,old                        | converged; skipped paused node n2
        web=global n2=paused task2=n2,failed                     | converged; skipped paused node n2
        web=global n2=paused task2=n2,unwanted                   | converged; skipped paused node n2
        web=global n2 task2=n2,stopped                           | progressing; task web.n2 is shutdown
        web=global,no-restart n2 task2=n2,stopped                | converged
        web=global,no-restart n2 task2=n2,stopped,old            | progressing
        web=global,no-restart n2 task2=n2,stopped,with-service   | progressing; *
        web=global,needs-n2 task=none                            | converged; no node takes its tasks now*
        web=global,needs-n2,updating                             | blocked; no available node satisfies *
        web=global-job,needs-n2 task=none                        | failed; the job has not run: *
        web=global-job task=none n1=drained                      | blocked; no available node satisfies *
        web=global-job task=complete n1=down                     | converged
        web=global-job task=complete n2=down task2=n2      | converged; the job has not completed on unreachable node n2
        web=global-job task=complete n2=drained task2=n2,stopped | converged
        web=job                                                  | progressing; task web.1 on n1 is running
        web=job task=complete                                    | converged
        web=job task=complete,job_iteration.index:0              | progressing
        web=job n1=down                                          | blocked; *, which is unreachable
        web=job n1=down task=presumed-lost          | blocked; * (* run the job again: flota service update --force web)
        web=job task=starting,restarts.attempts:3                        | blocked; * failed 3 times
        web=job task=failed,unwanted task2                               | progressing; * is running
        web=global-job task=complete n2=down task2=n2,stopped,job_iteration.index:0 | converged; skipped unreachable *
    """
    check(table, outcome)


def test_long_work_and_expected_pauses_extend_a_wait():
    table = """
        web=grace,checked                              | False 0
        web=grace task=unwanted                        | False 30
        web=grace task=stopped                         | False 0
        web=grace task=unwanted n1=down                | False 0
        web=checked task=starting                      | False 40
        task=preparing                                 | True 0
        task=held                                      | False 0
        task=release                                   | True 0
        web=job                                        | True 0
        web=canary,counting                            | True 0
        web=updating,spec.rollback.delay.seconds:9     | False 5
        web=rolling-back,spec.rollback.delay.seconds:9 | False 14
    """
    check(table, lambda case: f"{rollout(case).working} {rollout(case).expected_pause.seconds}")


def test_the_step_of_a_rollout():
    table = """
        web                 | STEP_MONITORING
        web=updating        | STEP_REPLICAS
        web=rolling-back    | STEP_ROLLBACK
        web=release         | STEP_RELEASE_COMMAND
        web=release,stopped | STEP_REPLICAS
        web=canary          | STEP_CANARY
    """
    check(table, lambda case: Rollout.Step.Name(rollout(case).step))


def test_a_dependency_is_met_without_the_slots_that_have_no_node():
    table = """
        web=zero task=none                                     | True
        web=global n1=drained                                  | False
        task=old                                               | False
        task=unhealthy                                         | True
        task=unwanted                                          | False
        task=unschedulable                                     | False
        n1=down                                                | False
        web=two task2=slot2,starting                           | False
        web=two task2=slot2,unschedulable                      | True
        web=two task2=slot2,unschedulable task3=slot2,old      | False
        web=two task2=slot2,n2 n2=down                         | True
        web=two,updating task2=slot2,unschedulable             | False
        web=two,updating task2=slot2,unschedulable task=proven | True
        web=updating task=proven                               | False
        web=job task=none                                      | False
    """
    check(
        table, lambda case: slots.is_met(case.web, slots.survey(case.web, case.tasks, case.nodes), slots.Goal.STARTED)
    )


def test_a_job_has_failed_when_nothing_is_left_to_finish():
    table = """
        web=job,no-restart task=failed,unwanted             | True
        web=job,no-restart task=failed,unwanted task2=slot2 | False
        web=job,no-restart task=complete                    | False
        web=job,no-restart,scheduled task=failed,unwanted   | False
        web=no-restart task=failed,unwanted                 | False
    """
    check(table, lambda case: slots.is_failed_job(case.web, case.tasks, case.nodes))


def test_a_drain_says_why_a_task_is_left():
    table = """
        task                                                       | it waits for its turn
        task=stopped                                               |
        task=n2                                                    |
        n1=down                                                    | skips task
        task=unwanted                                              | it is stopping
        task2=n2,slot2,blocked_by:'db' task3=n2                    | it waits for db
        task2=move,n2                                              | its replacement task is ready
        task2=move,n2,failed                                       | its replacement task failed: no reason given
        task2=move,n2,failed,looping                         | its replacement task failed: no reason given; task2 loops
        task2=move,n2,looping                                      | its replacement task is ready
        task2=move,n2,failed,looping task=unwanted                 | it is stopping
        task2=n2,slot2,held                                        | it waits for its turn
        task2=n2,slot2,failed_move,held                            | it waits for task web.2, which has moved, * (*)
        task2=n2,slot2,failed_move,held,looping                    | it waits for task web.2, * (*); task2 loops
        task2=n2,slot2,failed_move,held,moves                      | it waits for task web.2, * (*)
        task2=n2,slot2,failed_move,held task=unwanted              | it is stopping
        task2=n2,slot2,failed_move,held task3=n2,slot:3,moves,held | it waits for its turn
        task2=n2,slot2,failed_move,held task3=n2,slot:3,moves      | it waits for task web.2, * (*)
        task2=n2,slot2,failed_move,held task3=n2,slot:3,held       | it waits for task web.2, * (*)
        task2=n2,slot2,failed_move,held task3=n2,replacing         | its replacement task is running
        task2=n2,slot2,failed_move,failed                          | it waits for its turn
        task2=n2,slot2,failed_move,unwanted                        | it waits for its turn
        task2=n2,slot2,failed_move,failed,unwanted                 | it waits for task web.2, * (*); task2 loops
        task2=n2,slot2,failed_move,failed,unwanted task3=n2,slot2  | it waits for its turn
    """
    check(table, drain)


def test_what_a_service_lacks():
    table = """
        task=old                                             |
        task=complete web=no-restart                         |
        task=none                                            | PROGRESSING service web has no ready task
        task=none web=release                                | FAILED *
        web=two                                              | PROGRESSING service web has 1 of 2 tasks
        task=starting,status.error:'slow'                    | PROGRESSING * is starting: slow
        task=preparing,status.error:'denied'                 | BLOCKED *
        task=starting,restarts.short_runs:1                  | BLOCKED *
        task=unhealthy,old                                   | BLOCKED *
        n1=down                                              | BLOCKED *
        task=failed,unwanted                                 | FAILED * is failed
        task=starting,looping                                | FAILED *
        task=waiting,closed,status.error:'deaf' | BLOCKED *
        task=failed,unwanted task2=starting                  | PROGRESSING *; the last one failed: *
        task=failed,unwanted task2=unschedulable             | BLOCKED * has no node: full
    """
    check(table, shortfall)


def test_the_advice_after_an_update():
    table = """
        web=failed                  | To try again
        web=paused,previous_spec:{} | To go on, To go back
        web=failed,canary           | To update anyway, To try again
        web=completed               |
    """
    check(table, lambda case: ", ".join(line.partition(":")[0] for line in updates.advice(case.web)))


def test_the_times_of_a_rollout():
    table = """
        task                                                    | 900 0 1005.0
        task=starting                                           | 950 0 None
        task=young task2=stopped                                | 999 0 1005.0
        task=proven                                             | 900 1000 None
        web=job task=complete,running_since_on_node.seconds:950 | 950 1000 None
    """
    check(table, times)
