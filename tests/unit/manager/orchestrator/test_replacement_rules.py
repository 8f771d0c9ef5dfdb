"""How tasks are created, restarted and replaced, as tables of situations."""

from flota.manager.orchestrator.model import task_version, tasks
from flota.manager.orchestrator.supervision import replacement, restart, slots
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import NOW


def changed_in_place(case: Situation) -> str:
    task = task_version.updated_in_place(case.web, case.task, case.tables)
    if task is None:
        return "nothing"
    facts = ["current spec" if task.spec == case.web.spec.task else "another spec"]
    if task.measured:
        facts.append("CPU measured")
    if task.evicted:
        facts.append(f"evicted for {task.evicted}")
    return ", ".join(facts)


def command_of(case: Situation) -> str:
    tasks.make_command(case.task, ["true"])
    mounts = len(case.task.spec.container.mounts) - len(case.task.left_out_volumes)
    return f"{mounts} mounts, {len(case.task.spec.placement.constraints)} constraints"


def test_the_log_driver_of_a_new_task():
    table = """
        # A task gets the log driver of its service, or else the swarm's default.
        task=none web=logs-to-syslog     | syslog
        task=none cluster=logs-to-syslog | syslog
        task=none cluster=none           | nothing

        # A recovery drill drops a remote log driver, so that its logs do not reach the production collector.
        task=none cluster=logs-to-syslog,recovery-drill | nothing
        task=none cluster=logs-to-local,recovery-drill  | local
    """
    check(table, lambda case: case.created_task().log_driver.name)


def test_a_command_leaves_the_volumes_and_the_affinity_of_its_service():
    table = """
        # A command drops volumes and constraints about its own service, and keeps other mounts and constraints.
        web=volume,avoids-web | 0 mounts, 0 constraints
        web=tmpfs,beside-db   | 1 mounts, 1 constraints
    """
    check(table, command_of)


def test_the_replacement_of_a_program_that_kept_running_must_keep_running():
    table = """
        # The replacement of a running task must keep running, even if the slot has crashed before.
        task=old                            | must keep running
        task=old,crash-looping              | must keep running
        task=old,crash-looping,just-started | must keep running
        task=old,in-restart-delay           | may exit

        # A program that keeps exiting with status 0 counts as long-running only once it has run for 10s.
        task=old,crash-looping,after-success,just-started          | may exit
        task=old,crash-looping,after-success,running-since-10s-ago | must keep running
        task=old,crash-looping,after-success                       | must keep running

        # A task that does not run passes the expectation on. After an exit in its slot, it does so only while another
        # replica runs.
        task=old,in-restart-delay,must-keep-running                            | must keep running
        task=old,in-restart-delay,must-keep-running,crash-looping              | may exit
        task=old,exited-after-1s,told-to-stop,must-keep-running web=no-restart | may exit
        task=old,in-restart-delay,must-keep-running,crash-looping task2=slot2,created-300s-ago web=2-replicas
            | must keep running

        # A refilled slot keeps the expectation if its last task exited early, but not if that was removed or lost.
        task=exited-after-1s,told-to-stop,must-keep-running      | must keep running
        task=exited-after-1s,removed,must-keep-running           | may exit
        task=exited-after-1s,told-to-stop,must-keep-running,lost | may exit
    """
    check(table, lambda case: "must keep running" if case.created_task().replaces_running else "may exit")


def test_replaced_tasks_may_free_resources():
    table = """
        # Only a task of an earlier version that is stopping is about to free resources for the update.
        task=old,told-to-stop | may free resources
        task=old              | frees nothing
        task=told-to-stop     | frees nothing

        # A task that has stopped counts for one more second, which the scheduler needs to use its resources.
        task=old,stopped,reported-now | may free resources
        task=old,stopped              | frees nothing
    """
    check(
        table,
        lambda case: (
            "may free resources"
            if replacement.may_free_resources(case.web, case.world, slots.Decision())
            else "frees nothing"
        ),
    )


def test_a_restart_says_when_it_happens():
    table = """
        # A failure causes the restart delay of 5s and uses an attempt. The loss of a machine does neither.
        task=failed                | starts 5 s later
        task=failed,max-1-restarts | starts 5 s later, restart 1 of 1
        task=lost,max-1-restarts   | starts at once

        # Repeated early losses or short runs raise the delay up to 60s, but only short runs are called a crash loop.
        task=lost,just-started,after-20-early-losses    | starts 60 s later
        task=exited-after-1s,failed,after-20-short-runs | starts 60 s later (crash loop: 21 short runs in a row)
    """
    check(table, lambda case: restart.restarts_in_words(case.task, case.tasks, NOW))


def test_a_task_says_why_it_is_not_restarted():
    table = """
        # Without restarts, a task that succeeds is done, and one that fails names the restart condition.
        web=no-restart task=complete | it has done its work
        web=no-restart task=failed   | * its restart condition is none

        # A task that has used up its attempts names their number and their window.
        web=max-1-restarts task=failed                     | * used up (1)
        web=max-1-restarts task=failed,restart-window-9s   | * used up (1 within 9 s)
        web=max-1-restarts task=failed,restart-window-0.5s | * used up (1 within 0.5 s)
    """
    check(table, lambda case: restart.no_restart_in_words(case.web, case.task))


def test_attempts_are_counted_from_the_history_if_an_older_release_stored_none():
    table = """
        # Earlier failures in the slot count as attempts only for a restart that has no stored counters.
        web=max-1-restarts task=failed task2=failed,is-restart                      | task2 is given up
        web=max-1-restarts task=failed task2=failed,is-restart,has-restart-counters | task2 is restarted
        web=max-1-restarts task=failed task2=failed                                 | task2 is restarted

        # A task of another version, or one that was stopped, has used no attempt.
        web=max-1-restarts task=failed,old task2=failed,is-restart | task2 is restarted
        web=max-1-restarts task=stopped task2=failed,is-restart    | task2 is restarted
    """
    check(
        table,
        lambda case: (
            "task2 is restarted" if restart.should_restart(case.web, case.task2, case.tasks) else "task2 is given up"
        ),
    )


def test_an_empty_slot_waits_for_its_earlier_task():
    table = """
        # The new task of a slot is held at READY until the earlier one has stopped.
        task=told-to-stop | create new READY
        task=stopped      | create new RUNNING

        # A task on an unreachable node counts as stopped after the lost-after time. n1 was last heard 10s ago, and the
        # default is 15s.
        task=told-to-stop n1=down                    | create new READY
        task=told-to-stop n1=down web=lost-after-10s | create new RUNNING

        # A service that sleeps when idle starts at once, because a request may be waiting, unless both tasks would
        # write to a volume.
        task=told-to-stop web=sleeps-when-idle        | create new RUNNING
        task=told-to-stop web=sleeps-when-idle,volume | create new READY
    """
    check(table, Situation.writes)


def test_a_resumed_update_retries_the_slots_that_failed_in_it():
    table = """
        # A slot whose task failed for good is refilled when the user retries the update, until that completes.
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop         | refilled
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,proven  | refilled
        web=no-restart,updating task=failed,told-to-stop                         | stays empty
        web=no-restart,update-completed,retried-10s-ago task=failed,told-to-stop | stays empty

        # A retry covers only tasks of the new version that were created since the update began 200s ago, and failed
        # before the retry.
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,created-200s-ago | refilled
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,created-300s-ago | stays empty
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,old              | stays empty
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,reported-10s-ago | stays empty

        # An exit with status 0 is retried only if the task had to keep running, and had not passed the monitor time.
        web=no-restart,updating,retried-10s-ago task=complete,told-to-stop,must-keep-running        | refilled
        web=no-restart,updating,retried-10s-ago task=complete,told-to-stop                          | stays empty
        web=no-restart,updating,retried-10s-ago task=complete,told-to-stop,must-keep-running,proven | stays empty

        # A rollback refills a slot, unless the version that it restores has failed there.
        web=no-restart,rolling-back task=failed,told-to-stop,old | refilled
        web=no-restart,rolling-back task=stopped                 | refilled
        web=no-restart,rolling-back task=failed,told-to-stop     | stays empty

        # A failure does not keep the slot empty if it came before the rollback began 200s ago, or before its retry.
        web=no-restart,rolling-back task=failed,told-to-stop,reported-200s-ago | stays empty
        web=no-restart,rolling-back task=failed,told-to-stop,reported-201s-ago | refilled
        web=no-restart,rolling-back,retried-10s-ago task=failed,told-to-stop   | refilled
    """
    check(table, lambda case: "stays empty" if slots.by_slot(case.web, case.tasks, False)[1].live else "refilled")


def test_a_task_whose_version_cannot_be_created_waits_for_the_gate():
    table = """
        # A replacement waits for the release command only if the task's own version cannot be created any more.
        web=release-stage task=old,missing-secret | waits for the gate
        task=old,missing-secret                   | can be replaced
        web=release-stage task=old                | can be replaced

        # A task that differs only in ports, or in constraints that change in place, does not wait for the gate.
        web=release-stage,publishes-80 task=older-spec-version | can be replaced
        web=release-stage task=older-spec-version,needs-n1     | can be replaced
    """
    check(
        table,
        lambda case: (
            "waits for the gate" if task_version.awaits_gate(case.web, case.task, case.tables) else "can be replaced"
        ),
    )


def test_changes_that_need_no_restart_apply_in_place():
    table = """
        # A constraint that the service has dropped is removed from the running task, whose other placement settings
        # stay.
        task=older-spec-version,needs-n1                  | current spec
        task=older-spec-version,needs-n1 web=one-per-node | current spec

        # Dropping a constraint cancels an eviction only if the task's node broke that constraint.
        task=older-spec-version,needs-n2,evicted | current spec
        task=older-spec-version,needs-n1,evicted | current spec, evicted for label

        # A task keeps its constraints if it is stopping, has lost its node or has to be replaced anyway.
        task=older-spec-version,needs-n1,told-to-stop | nothing
        task=older-spec-version,needs-n1 n1=none      | nothing
        task=old,needs-n1                             | nothing

        # A running task begins to report its CPU use when its service is autoscaled.
        web=scales-by-cpu | current spec, CPU measured
    """
    check(table, changed_in_place)


def test_a_replacement_inherits_the_attempts_of_its_version():
    table = """
        # A failure adds an attempt to the three of the crash loop, and the loss of a machine adds none.
        task=failed,crash-looping | 4 attempts used
        task=lost,crash-looping   | 3 attempts used

        # The count begins anew with another spec version.
        task=failed,crash-looping,older-spec-version | 1 attempts used
        task=old,crash-looping                       | 0 attempts used
    """
    check(table, lambda case: f"{case.created_task().restarts.attempts} attempts used")


def test_the_restart_of_a_task_on_trial_is_on_trial():
    table = """
        # A restart is on trial only if the failed task was.
        web=update-failed,start-first task=old task2=failed,on-trial | on trial
        task=failed                                                  | gets traffic
    """
    check(table, lambda case: "on trial" if case.created_task().on_trial else "gets traffic")


def test_restarts_on_the_node_count_within_the_window():
    table = """
        # Restarts by the node use attempts, if the first exit was within the window before the failure 50s ago.
        web=max-2-restarts,restart-window-50s task=failed,1-local-restarts,first-exit-100s-ago | restarted
        web=max-2-restarts,restart-window-50s task=failed,2-local-restarts,first-exit-100s-ago | given up
        web=max-2-restarts,restart-window-50s task=failed,2-local-restarts,first-exit-101s-ago | restarted
    """
    check(table, lambda case: "restarted" if restart.should_restart(case.web, case.task, case.tasks) else "given up")


def test_an_update_begins_with_a_replacement_that_is_not_stable_yet():
    table = """
        # An update begins with a replacement that has run for less than 10s or the monitor time, and otherwise with the
        # first slot.
        web=2-replicas task=old task2=old,slot2,replaces-task,running-since-7s-ago       | slot 2
        web=2-replicas,parallelism-1,monitor-200s task=old task2=old,slot2,replaces-task | slot 2
        web=2-replicas task=old task2=old,slot2,replaces-task                            | slot 1
    """
    check(table, lambda case: f"slot {case.created_task().slot}")


def test_a_job_gives_each_completion_its_own_slot():
    table = """
        # The second completion gets a new slot, whether the first one has ended or still runs.
        web=job,2-completions task=complete | slot 2
        web=job,2-completions               | slot 2
    """
    check(table, lambda case: f"slot {case.created_task().slot}")


def test_an_update_replaces_the_most_advanced_task_of_a_slot():
    table = """
        # The new task replaces the task that serves, rather than one that has failed, is starting or is on trial.
        task=old,in-restart-delay,failed task2=old | replaces task2
        task=old,starting task2=old                | replaces task2
        task=old,on-trial task2=old                | replaces task2
    """
    check(table, lambda case: f"replaces {case.created_task().replaces}")


def test_a_new_task_names_the_task_that_it_waits_for_and_the_order():
    table = """
        # The task of an update names its predecessor, both versions and the order.
        task=old                 | replaces task: spec version 1 → 2, stop-first
        task=old web=start-first | replaces task: spec version 1 → 2, start-first

        # A restart, or the retry of a move, names the task that failed.
        task=failed                                    | task failed: no reason given; starts 5 s later
        n1=drained n2 task2=prepared-move,on-n2,failed | again, as task2 failed
    """
    check(table, lambda case: case.created_task().decisions[0].text)


def test_only_a_task_without_a_successor_is_given_up():
    table = """
        # A failed task is called given up only if it is not restarted, and no other task runs in its slot.
        task=failed                      | create new READY, task SHUTDOWN (failed: no reason given)
        task=failed web=no-restart       | task SHUTDOWN (failed: no reason given; given up: *)
        task=failed task2 web=no-restart | task SHUTDOWN (failed: no reason given)
    """
    check(table, Situation.writes)
