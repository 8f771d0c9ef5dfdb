"""What a rollout says about a service. An outcome lists its phase, its message, and what it has skipped."""

from flota.specs.rollout import status, updates
from flota.v1.rollouts_pb2 import Rollout
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import time_in_words


def rollout(case: Situation) -> Rollout:
    return status.evaluate(case.web, case.tasks, case.nodes, None, case.world.now).rollout


def outcome(case: Situation) -> str:
    result = rollout(case)
    phase = (
        "converged" if status.is_converged(result) else Rollout.Phase.Name(result.phase).removeprefix("PHASE_").lower()
    )
    return "; ".join(filter(None, (phase, result.message, *result.skipped)))


def times(case: Situation) -> str:
    result = status.evaluate(case.web, case.tasks, case.nodes, None, case.world.now)
    parts = [f"progressed {time_in_words(result.rollout.last_progress_at.seconds)}"]
    if result.rollout.HasField("succeeded_at"):
        parts.append(f"succeeded {time_in_words(result.rollout.succeeded_at.seconds)}")
    if result.next_check is not None:
        parts.append(f"next check {time_in_words(result.next_check)}")
    return ", ".join(parts)


def describe_timeout(case: Situation) -> str:
    """Return the reasons for which a wait outlasts its timeout."""
    result = rollout(case)
    reasons = ["work is under way"] if result.working else []
    if result.expected_pause.seconds:
        reasons.append(f"expects a pause of {result.expected_pause.seconds}s")
    return ", ".join(reasons)


def test_a_service_converges_when_its_slots_are_ready():
    table = """
        # A service has converged when each slot runs an up-to-date task, even one that is about to move.
        task                     | converged
        task task2=prepared-move | converged
        task=none                | progressing
        task=old                 | progressing

        # A task that has exited with status 0 and needs no restart counts as ready.
        task=complete web=no-restart | converged; 1 of 1 tasks have exited with status 0*

        # The message names the state of a task that is on its way.
        task=starting                     | progressing; task web.1 on n1 is starting
        task=pending,message-queued       | progressing; task web.1 is pending: queued
        task=waits-for-ports,ports-closed | progressing; * is starting (* --wait-for-ports none web)

        # Only a prepared restart is called restarting. A move, a standby or an unprepared task is not.
        task=held,after-1-restarts         | progressing; * is restarting
        task=held,after-1-restarts,moved   | progressing; * is ready
        task=held,after-1-restarts,standby | progressing; * is ready
        task=preparing,after-1-restarts    | progressing; * is preparing

        # A report from an earlier boot of the node neither makes a task ready nor blocks the rollout.
        task=of-earlier-boot          | progressing; *
        task=starting,of-earlier-boot | progressing; * is starting

        # A task without a node, or with a failing health check, blocks the rollout.
        task=unschedulable | blocked; task web.1 has no node: full
        task=unready       | blocked; task web.1 on n1 fails its health check

        # An unreachable node blocks the rollout, unless its task was to stop anyway.
        n1=down                    | blocked; task web.1 waits for node n1, which is unreachable
        n1=down task=presumed-lost | blocked; task web.1 waits for node n1, which is unreachable
        n1=down task=told-to-stop  | progressing; *
    """
    check(table, outcome)


def test_failed_tasks():
    table = """
        # Three short runs in a row block the rollout, even with status 0. Three restarts alone do not.
        task=held,crash-looping                             | blocked; task web.1 failed 3 times
        task=complete,told-to-stop task2=held,crash-looping | blocked; * 3 times (last on n1): it exited with status 0*
        task=starting,after-3-restarts                      | progressing; *

        # During an update, a crash loop is left to the updater.
        task=held,crash-looping web=updating | progressing; *

        # A task that has ended and may not restart fails the rollout. Only a crash since the latest change is counted
        # as a failure.
        task=failed,told-to-stop web=no-restart                    | failed; * failed once (last on n1): no reason given
        task=failed,told-to-stop,older-spec-version web=no-restart | failed; * has ended and will not be restarted: *
        task=stopped web=no-restart                                | failed; * has ended and will not be restarted: *

        # An ended task fails nothing if it will be replaced: after `service stop`, by an update, or by a restart.
        task=stopped,by-service-stop web=no-restart | progressing; *
        task=failed,told-to-stop,old web=no-restart | progressing
        task=failed,told-to-stop                    | progressing; *

        # A task fails the rollout only once it has both ended and been shut down by the orchestrator.
        task=failed web=no-restart       | progressing; *
        task=told-to-stop web=no-restart | progressing; waits for task web.1 on n1 to stop
    """
    check(table, outcome)


def test_tasks_that_have_to_stop():
    table = """
        # A scale-down waits for a removed replica to stop, but not for a canary, or a task whose node no longer exists.
        task task2=slot2,removed       | progressing; waits for task web.2 on n1 to stop
        task task2=canary,removed      | converged
        task task2=slot2,removed,on-n2 | converged

        # A slot without a node does not block a scale-down, which may yet remove it.
        task task2=slot2,unschedulable | progressing; task web.2 has no node: full

        # A stopped service waits for its tasks to stop.
        web=stopped | progressing; waits for task web.1 on n1 to stop

        # A stop or a scale-down does not wait for an unreachable node, but warns of it.
        web=stopped n1=down                    | converged; tasks that should stop *
        task task2=slot2,removed,on-n2 n2=down | converged; tasks that should stop may still run on unreachable node n2

        # A replaced task on an unreachable node earns a warning only if it is an outdated replica that may still run.
        task task2=old,told-to-stop,on-n2 n2=down | converged; an earlier version may still run on unreachable node n2
        task task2=old,stopped,on-n2 n2=down      | converged
        task task2=old,canary,on-n2 n2=down       | converged
        task task2=told-to-stop,on-n2 n2=down     | converged
    """
    check(table, outcome)


def test_slots_that_are_skipped():
    table = """
        # A slot without a node is skipped only if the latest change neither created its task nor has to update it.
        web=2-replicas task2=slot2,unschedulable,older-spec-version
            | converged; skipped 1 of 2 slots: task web.2 has no node: full
        web=2-replicas task2=slot2,unschedulable     | blocked; *
        web=2-replicas task2=slot2,unschedulable,old | blocked; *

        # Such an untouched slot is still awaited if its task is starting, or an update is under way.
        web=2-replicas task2=slot2,starting,older-spec-version               | progressing; *
        web=2-replicas,updating task2=slot2,unschedulable,older-spec-version | blocked; *

        # A slot that a completed update has skipped stays skipped, unless its task was created afterwards.
        web=2-replicas,update-completed task2=slot2,unschedulable,replaces-task              | converged; skipped *
        web=2-replicas,update-completed task2=slot2,unschedulable,replaces-task,just-started | blocked; *
    """
    check(table, outcome)


def test_the_outcome_during_and_after_an_update():
    table = """
        # Ready tasks are not enough while an update is under way.
        web=updating | progressing; checks that new tasks keep running for 5s (--update-monitor)

        # A task that may not stop yet blocks an update or a scale-down, but not a scale-up.
        web=updating task=stop-waits-for-db   | blocked; waits for db
        task=stop-waits-for-db task2=slot2    | blocked; waits for db
        task=stop-waits-for-db web=2-replicas | progressing

        # An unmet dependency blocks the rollout.
        web=waits-for-db task=none | blocked; waits for db

        # A paused update has failed, unless a user or a dependency paused it.
        web=update-failed        | failed; service update paused: crash
        web=update-paused        | blocked; service update paused:
        web=paused-by-dependency | blocked; *

        # A paused rollback has failed, whoever paused it.
        web=update-failed,rollback-paused | failed; service rollback paused: crash
        web=update-paused,rollback-paused | failed; *

        # A completed rollback is a failure only if a failure caused it.
        web=rolled-back         | failed; service rolled back: crash
        web=rolled-back-by-user | converged

        # A release command makes progress by itself, but the wait for the rest of its stack blocks the rollout.
        web=release-stage      | progressing
        web=at-release-barrier | blocked

        # A canary blocks the rollout only once it takes requests and needs a user's promotion.
        web=canary-stage,counting-since-100s-ago  | progressing
        web=manual-canary                         | progressing
        web=manual-canary,counting-since-100s-ago | blocked
    """
    check(table, outcome)


def test_tasks_that_do_not_listen():
    table = """
        # A rollout passes on the worker's warning about a task that started without opening its expected ports.
        task=error-deaf,predecessor-port-80 | converged; task web.1 on n1 is running: deaf (* --wait-for-ports none web)
        task=error-deaf,listen-timed-out    | converged; * deaf (* --wait-for-ports none web)

        # There is no warning if the task passes a health check, or the worker gave none.
        task=error-deaf,predecessor-port-80,healthy | converged
        task=predecessor-port-80                    | converged

        # An update names the task whose served ports are closed, in the worker's own words if there are any.
        web=updating task=ports-closed
            | progressing; task web.1 on n1 listens on none of * (* --wait-for-ports none web)
        web=updating task=ports-closed,on-trial
            | progressing; task web.1 on n1 listens on none of * (* --wait-for-ports none web)
        web=updating task=ports-closed,error-late | progressing; * is running: late (* --wait-for-ports none web)
    """
    check(table, outcome)


def test_the_outcome_of_a_global_service():
    table = """
        # A global service waits for a task on each node, except on nodes that are drained or excluded by its
        # constraints.
        web=global n2               | progressing
        web=global n2=drained       | converged
        web=global,needs-n1 n2      | converged
        web=global,needs-n1 n2=down | converged

        # An unreachable node is reported as skipped, unless it already has its task.
        web=global n2=down             | converged; skipped unreachable node n2
        web=global n2=down task2=on-n2 | converged

        # A paused node is reported as skipped, unless it keeps running an up-to-date task.
        web=global n2=paused                          | converged; skipped paused node n2
        web=global n2=paused task2=on-n2              | converged
        web=global n2=paused task2=on-n2,old          | converged; skipped paused node n2
        web=global n2=paused task2=on-n2,failed       | converged; skipped paused node n2
        web=global n2=paused task2=on-n2,told-to-stop | converged; skipped paused node n2

        # A stopped task is awaited only if it will be replaced: by a restart, by an update, or after `service stop`.
        web=global n2 task2=on-n2,stopped                            | progressing; task web.n2 is shutdown
        web=global,no-restart n2 task2=on-n2,stopped                 | converged
        web=global,no-restart n2 task2=on-n2,stopped,old             | progressing
        web=global,no-restart n2 task2=on-n2,stopped,by-service-stop | progressing; *

        # A global service that fits no node has converged, but its update is blocked.
        web=global,needs-n2 task=none | converged; no node takes its tasks now*
        web=global,needs-n2,updating  | blocked; no available node satisfies *
    """
    check(table, outcome)


def test_the_outcome_of_a_job():
    table = """
        # A job has converged when a task of its current run has completed.
        web=job task=complete                | converged
        web=job                              | progressing; task web.1 on n1 is running
        web=job task=complete,of-earlier-run | progressing

        # A job is blocked by three failed attempts, but not by one.
        web=job task=starting,after-3-restarts | blocked; * failed 3 times
        web=job task=failed,told-to-stop task2 | progressing; * is running

        # An unreachable node blocks a job. Once the task is presumed lost, the message says how to run the job again.
        web=job n1=down                    | blocked; *, which is unreachable
        web=job n1=down task=presumed-lost | blocked; * (* run the job again: flota service update --force web)

        # A global job fails if no node meets its constraints, but waits if such a node is only drained.
        web=global-job,needs-n2 task=none   | failed; the job has not run: *
        web=global-job task=none n1=drained | blocked; no available node satisfies *

        # A global job warns of an unreachable node that has not finished, or not begun, the current run.
        web=global-job task=complete n2=down task2=on-n2 | converged; the job has not completed on unreachable node n2
        web=global-job task=complete n2=down task2=on-n2,stopped,of-earlier-run | converged; skipped unreachable *

        # It does not warn of a node that went down after completing, or was drained.
        web=global-job task=complete n1=down                        | converged
        web=global-job task=complete n2=drained task2=on-n2,stopped | converged
    """
    check(table, outcome)


def test_long_work_and_expected_pauses_extend_a_wait():
    table = """
        # A task's grace period is an expected pause only while the task stops on a reachable node.
        web=grace-period-30s task=told-to-stop         | expects a pause of 30s
        web=grace-period-30s task=stopped              | nothing
        web=grace-period-30s task=told-to-stop n1=down | nothing

        # A health check's start period is an expected pause only while the task starts.
        web=health-check task=starting    | expects a pause of 40s
        web=grace-period-30s,health-check | nothing

        # Preparing a task, a release command, a job and a canary are work of unknown length. A held task does no work.
        task=preparing                           | work is under way
        task=release-command                     | work is under way
        web=job                                  | work is under way
        web=canary-stage,counting-since-100s-ago | work is under way
        task=held                                | nothing

        # An update expects to pause for the monitor time of 5s. Only a rollback adds the rollback delay.
        web=updating,rollback-delay-9s     | expects a pause of 5s
        web=rolling-back,rollback-delay-9s | expects a pause of 14s
    """
    check(table, describe_timeout)


def test_the_step_of_a_rollout():
    table = """
        # A rollout's step is the update or rollback under way. Without one, ready tasks are being monitored.
        web=updating     | STEP_REPLICAS
        web=rolling-back | STEP_ROLLBACK
        web              | STEP_MONITORING

        # A release command and a canary are steps of their own, unless the service is stopped.
        web=release-stage         | STEP_RELEASE_COMMAND
        web=canary-stage          | STEP_CANARY
        web=release-stage,stopped | STEP_REPLICAS
    """
    check(table, lambda case: Rollout.Step.Name(rollout(case).step))


def test_the_advice_after_an_update():
    table = """
        # A paused update can be resumed, rolled back if it has a previous version, and promoted if it is at its canary.
        web=update-failed                   | To try again, which may stop old tasks
        web=update-paused,has-previous-spec | To go on, which stops old tasks, To go back
        web=update-failed,canary-stage      | To update anyway, which stops old tasks

        # A completed update without a previous version leaves nothing to advise.
        web=update-completed | nothing
    """
    check(table, lambda case: ", ".join(str(line).partition(":")[0] for line in updates.advice(case.web)))


def test_the_times_of_a_rollout():
    table = """
        # The last progress is the latest start of a running task, or report of another. Only a ready service is checked
        # again, after the monitor time of 5s.
        task                            | progressed 100s ago, next check in 5s
        task=starting                   | progressed 50s ago
        task=just-started task2=stopped | progressed 1s ago, next check in 5s

        # A proven task, or a completed job however short, succeeds without a monitor time.
        task=proven                              | progressed 100s ago, succeeded now
        web=job task=complete,ended-at-its-start | progressed 50s ago, succeeded now
    """
    check(table, times)
