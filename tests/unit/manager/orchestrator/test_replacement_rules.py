"""How tasks are created, evicted, replaced and removed, as tables of situations."""

from flota.manager.orchestrator import (
    disruption,
    enforcer,
    first_move,
    replacement,
    restart,
    slots,
    task_version,
    tasks,
)
from flota.manager.orchestrator.loop import decide
from flota.v1.objects_pb2 import Task
from flota.v1.task_states import short_name
from tests.unit.manager.orchestrator.situations import Situation, check


def created(case: Situation) -> Task:
    [task] = [task for group in decide("web", case.world).groups for task in group.create]
    return task


def evictions(case: Situation) -> str:
    changed = (task for group in enforcer.evicted(case.n1, case.tables, 1000) for task in group.update)
    return ", ".join(f"{short_name(task.desired_state)} {task.evicted}" for task in changed)


def changed_in_place(case: Situation) -> str:
    task = task_version.updated_in_place(case.web, case.task, case.tables)
    return f"{task.spec == case.web.spec.task} {task.measured} {task.evicted}" if task else ""


def command_of(case: Situation) -> str:
    tasks.make_command(case.task, ["true"])
    return f"{len(case.task.spec.container.mounts)} mounts, {len(case.task.spec.placement.constraints)} constraints"


def test_a_task_that_no_longer_fits_is_evicted():
    table = """
        web=needs-n1                                                     |
        web=needs-n2                                                     | RUNNING * no longer meets constraints
        web=needs-n2 task=starting                                       | SHUTDOWN *
        web=needs-n2 task=failed                                         |
        web=needs-n2 task=told-to-stop                                       |
        web=needs-n2 task=one_off.target_id:'other'                      |
        web=needs-n2 n1=paused                                           |
        web=needs-n2 n1=down                                             |
        web=needs-n2 task=no-service                                  | SHUTDOWN *
        task=needs-n2,older-spec-version                                             |
        task=needs-n2,old                                                | RUNNING *
        n1=spec.reserved_for:'db'                                        | RUNNING * is reserved for db
        web=reserves-cpu | RUNNING * the resources reserved for it
        web=reserves-1024-bytes | RUNNING * the resources reserved for it
        task=assigned_generic:{kind:'gpu';count:2} n1=description.resources.generic:{kind:'gpu';count:1} | RUNNING *
        task=assigned_generic:{kind:'gpu';name:'a'}                      | RUNNING * the resources reserved for it
        task=evicted                                                     | RUNNING
        n2=has-data home=on-n2 web=reads-replicated-volume                      | RUNNING volume data, which it reads, *
        n2=has-data home=on-n2 web=reads-replicated-volume,no-restart           |
        n2=has-data home=on-n2 web=reads-replicated-volume,avoids-web                |
        n1=has-data home web=reads-replicated-volume                                   |
        task=assigned_generic.count:1 task2=assigned_generic.count:1 n1=description.resources.generic.count:1
            | RUNNING *
        web=needs-n2 task=evicted                               | RUNNING * no longer meets constraints
        n2=has-data home=on-n2 web=reads-replicated-volume task=host-port |
        n2=has-data home=on-n2 web=reads-replicated-volume,beside-web | RUNNING *
    """
    check(table, evictions)


def test_the_log_driver_of_a_new_task():
    table = """
        task=none cluster=none                                           |
        task=none web=logs-to-syslog                 | syslog
        task=none cluster=logs-to-syslog          | syslog
        task=none cluster=logs-to-syslog,recovery-drill |
        task=none cluster=logs-to-local,recovery-drill | local
    """
    check(table, lambda case: created(case).log_driver.name)


def test_a_command_leaves_the_volumes_and_the_affinity_of_its_service():
    table = """
        web=volume,avoids-web    | 0 mounts, 0 constraints
        web=tmpfs,beside-db | 1 mounts, 1 constraints
    """
    check(table, command_of)


def test_only_a_server_awaits_ports():
    table = """
        task=failed,listens-on-80         | [80]
        task=failed,listens-on-80 web=job | []
    """
    check(table, lambda case: created(case).awaited_ports)


def test_the_replacement_of_a_program_that_kept_running_must_keep_running():
    table = """
        task=old                                                       | True
        task=old,crash-looping                                               | True
        task=old,crash-looping,just-started                                         | True
        task=old,crash-looping,restarts.after_success:true                   | True
        task=old,crash-looping,restarts.after_success:true,just-started             | False
        task=old,in-restart-delay                                               | False
        task=old,in-restart-delay,must-keep-running                              | True
        task=old,in-restart-delay,must-keep-running,crash-looping                      | False
        task=old,exited-after-1s,told-to-stop,must-keep-running web=no-restart | False
        task=exited-after-1s,told-to-stop,must-keep-running                    | True
        task=exited-after-1s,removed,must-keep-running                     | False
        task=exited-after-1s,told-to-stop,must-keep-running,lost               | False
        task=old,crash-looping,restarts.after_success:true,running-since-10s-ago | True
        task=old,in-restart-delay,must-keep-running,crash-looping task2=slot2,created-300s-ago web=2-replicas  | True
    """
    check(table, lambda case: created(case).replaces_running)


def test_an_old_task_stops_first_only_for_a_task_that_is_sure_to_start():
    table = """
        task2=pending                                     | False
        task2=pending,room_after:'task'                   | True
        task2=preparing                                   | True
        task2=preparing,on-n2                                | False
        task2=preparing,on-n2 n1=shutting-down               | True
        task2=preparing,on-n2 task=starting                  | True
        task2=preparing,nfs-volume task=volume                 | False
        task2=preparing,nfs-volume task=nfs-volume                  | True
        task2=preparing,volume task=nfs-volume                 | True
        task2=held,nfs-volume task=volume                      | True
        task2=pending,room_after:'task',nfs-volume task=volume | True
    """
    check(table, lambda case: replacement.may_stop_first(case.task2, [case.task], case.world))


def test_replaced_tasks_may_free_resources():
    table = """
        task=old                                        | False
        task=told-to-stop                                   | False
        task=old,told-to-stop                               | True
        task=old,stopped                                | False
        task=old,stopped,reported-now | True
    """
    check(table, lambda case: replacement.may_free_resources(case.web, case.world, slots.Decision()))


def test_a_restart_says_when_it_happens():
    table = """
        task=failed                                     | starts 5 s later
        task=failed,max-1-restart                         | starts 5 s later, restart 1 of 1
        task=lost,max-1-restart                           | starts at once
        task=lost,just-started,restarts.early_losses:20        | starts 60 s later
        task=exited-after-1s,failed,after-20-short-runs | starts 60 s later (crash loop: 21 short runs in a row)
    """
    check(table, lambda case: restart.restarts_in_words(case.task, case.tasks, 1000))


def test_a_task_says_why_it_is_not_restarted():
    table = """
        web=no-restart task=complete                              | it has done its work
        web=no-restart task=failed                                | * its restart condition is none
        web=max-1-restart task=failed                               | * used up (1)
        web=max-1-restart task=failed,restart-window-9s | * used up (1 within 9 s)
        web=max-1-restart task=failed,spec.restart.window.nanos:500000000 | * used up (1 within 0.5 s)
    """
    check(table, lambda case: restart.no_restart_in_words(case.web, case.task))


def test_attempts_are_counted_from_the_history_if_an_older_release_stored_none():
    table = """
        web=max-1-restart task=failed task2=failed,is-restart           | False
        web=max-1-restart task=failed task2=failed,is-restart,restarts:{} | True
        web=max-1-restart task=failed task2=failed                         | True
        web=max-1-restart task=failed,old task2=failed,is-restart       | True
        web=max-1-restart task=stopped task2=failed,is-restart          | True
    """
    check(table, lambda case: restart.should_restart(case.web, case.task2, case.tasks))


def test_a_move_fails_only_within_the_monitor_time():
    table = """
        task=exited-after-1s                                                | False
        task=exited-after-1s,moved                                          | True
        task=exited-after-1s,retries-move                                    | True
        task=failed,moved                                                | False
        task=failed,moved,asked-to-confirm web=monitor-0s | False
    """
    check(table, lambda case: first_move.has_failed_move(case.web, case.task))


def test_an_unproven_move_holds_up_the_others():
    table = """
        task=just-started                                       | False
        task=just-started,moved                                 | True
        task=held,retries-move                            | True
        task=held,retries-move web=monitor-0s | False
        task=just-started,moved task2=slot2,moved,running-since-5s-ago | False
        task=just-started,moved task2=slot2,moved,running-since-69s-ago | False
        task=just-started,moved task2=slot2,moved,running-since-70s-ago | True
    """
    check(table, lambda case: bool(first_move.unproven_moves(case.web, case.tasks, 1000).slots))


def test_a_stop_waits_for_a_slot_that_is_back_soon():
    table = """
        task2=slot2,starting                             | task web.2, which is not ready (* --update-parallelism 2 web)
        task2=slot2,starting web=rolling-back                            | * (* --rollback-parallelism 2 web)
        task2=slot2,starting n1=shutting-down                            |
        task2=slot2,starting,crash-looping                                     |
        task2=slot2,starting,crash-looping,moved | service web to be able to spare 1 of its tasks (to go on: *)
        task2=slot2,starting,replaces-task                                   | task web.2, * (*)
        task2=slot2,starting,replaces-task web=updating                      | service web * (*)
        task2=slot2,starting web=updating                                | task web.2, * (*)
        task2=slot2,starting,replaces-task,old web=updating                  | task web.2, * (*)
        task2=slot2,starting,replaces-task,is-restart web=updating        | task web.2, * (*)
        task2=slot2,starting,replaces-task,created-long-ago web=updating | task web.2, * (*)
        task2=slot2,complete web=no-restart                              |
        task2=slot2,on-n2 n2=down | task web.2, which is on an unreachable node (*)
        task2=slot2,on-n2 n2=down web=never-lost                            |
        task2=slot2,on-n2 n2=left web=never-lost                            | task web.2, * (*)
        task2=slot2,on-n2,presumed-lost n2=down web=no-restart              |
        task2=on-n2 n2=down web=global                                      |
        task2=slot2,on-n2 n2 web=volume-per-slot                                |
        task2=slot2,on-n2 web=volume-per-slot                                   | task web.2, * (*)
        task2=slot2,on-n2 n2=unknown web=volume-per-slot                        | task web.2, * (*)
        task2=slot2,on-n2 n2=back-10s-ago web=volume-per-slot                      | task web.2, * (*)
        task2=slot2,on-n2,confirmed n2=back-10s-ago web=volume-per-slot            |
        task2=slot2,on-n2,reported-9s-ago n2=back-10s-ago web=volume-per-slot |
        task2=slot2,on-n2 n2=since-40s-ago web=volume-per-slot       |
        task2=slot2,starting web=update-failed                                  | * (* --update-parallelism 2 web)
        web=job task=held                                                         |
        web=job                                                                   | its job to end, * (*)
        task2=slot2,moved web=volume-per-slot                                         |
        task2=slot2,complete web=volume-per-slot,no-restart                           |
        task2=slot2 web=parallelism-1,update-delay-200s                      |
        task2=slot2,on-n2,reported-10s-ago n2=back-10s-ago web=volume-per-slot |
        task2=slot2,starting,replaces-task,meta.created_at:{seconds:800;nanos:0} web=updating | service web * (*)
        task2=slot2,starting web=has-previous-spec                                 | * (* --update-parallelism 2 web)
        task2=slot2,starting task3=slot3,starting                                | * (* --update-parallelism 3 web)
        task2=slot2,starting web=parallelism-18446744073709551615     |
        task2=slot2 task3=slot2,prepared-move                                              |
        task2=slot2,on-n2,presumed-lost web=no-restart                               |
    """
    check(table, lambda case: disruption.waits_for([case.task], case.tables, 1000))


def test_a_scale_down_removes_the_least_useful_slot():
    table = """
        task2=slot2                                   | task2 REMOVE (*)
        task2=slot2 task=unready                    | task REMOVE (*)
        task2=slot2 task=ports-closed                       | task REMOVE (*)
        task2=slot2 task=evicted                      | task REMOVE (*)
        task2=slot2 task=crash-looping,just-started                | task REMOVE (*)
        task2=slot2 task=crash-looping                      | task2 REMOVE (*)
        task2=slot2 task=just-started                        | task2 REMOVE (*)
        task2=slot2 task=on-n2 n2=unknown                | task REMOVE (*)
        task2=slot2,starting task=failed              | task REMOVE (*)
        task2=slot2,starting task=starting,crash-looping    | task REMOVE (*)
        task2=slot2,starting task=pending             | task REMOVE (*)
        task2=slot2,starting task=unschedulable,on-n2 n2 | task REMOVE (*)
        task2=slot2 task=crash-looping,running-since-10s-ago                      | task2 REMOVE (*)
        task2=slot2,unready task=starting                                     | task REMOVE (*)
        task2=slot2,starting task=on-n2,held                                       | task REMOVE (*)
        task2=slot2,pending task=pending                                        | task2 REMOVE (*)
        task2=slot2 web=volume                                                  | task2 REMOVE (*)
        task2=slot2,on-n2 n2 web=volume-per-slot home=of-web,of-slot2,on-n2 | task2 REMOVE (*)
        task2=slot2 task=old task3=slot3,on-n2 n2 web=2-replicas                         | task REMOVE (*)
    """
    check(table, Situation.writes)


def test_an_empty_slot_waits_for_its_earlier_task():
    table = """
        task=told-to-stop                                | create new READY
        task=stopped                                 | create new RUNNING
        task=told-to-stop n1=down                        | create new READY
        task=told-to-stop web=sleeps-when-idle        | create new RUNNING
        task=told-to-stop web=sleeps-when-idle,volume | create new READY
        task=told-to-stop n1=down web=lost-after-10s | create new RUNNING
    """
    check(table, Situation.writes)


def test_a_resumed_update_retries_the_slots_that_failed_in_it():
    table = """
        web=no-restart,updating task=failed,told-to-stop                     | False
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop             | True
        web=no-restart,update-completed,retried-10s-ago task=failed,told-to-stop            | False
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,old         | False
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,proven      | True
        web=no-restart,updating,retried-10s-ago task=complete,told-to-stop           | False
        web=no-restart,updating,retried-10s-ago task=complete,told-to-stop,must-keep-running | True
        web=no-restart,updating,retried-10s-ago task=complete,told-to-stop,must-keep-running,proven | False
        web=no-restart,rolling-back task=failed,told-to-stop                 | False
        web=no-restart,rolling-back task=failed,told-to-stop,old             | True
        web=no-restart,rolling-back task=stopped                         | True
        web=no-restart,rolling-back,retried-10s-ago task=failed,told-to-stop         | True
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,created-300s-ago | False
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,created-200s-ago | True
        web=no-restart,updating,retried-10s-ago task=failed,told-to-stop,reported-10s-ago | False
        web=no-restart,rolling-back task=failed,told-to-stop,reported-200s-ago | False
        web=no-restart,rolling-back task=failed,told-to-stop,reported-201s-ago | True
    """
    check(table, lambda case: not slots.by_slot(case.web, case.tasks, False)[1].live)


def test_a_task_whose_version_cannot_be_created_waits_for_the_gate():
    table = """
        web=release-stage task=old,missing-secret       | True
        web task=old,missing-secret               | False
        web=release-stage task=old              | False
        web=release-stage,publishes-80 task=older-spec-version | False
        web=release-stage task=older-spec-version,needs-n1  | False
    """
    check(table, lambda case: task_version.awaits_gate(case.web, case.task, case.tables))


def test_changes_that_need_no_restart_apply_in_place():
    table = """
        task=older-spec-version,needs-n1                  | True False
        task=older-spec-version,needs-n1 web=one-per-node | True False
        task=older-spec-version,needs-n2,evicted          | True False
        task=older-spec-version,needs-n1,evicted          | True False label
        task=older-spec-version,needs-n1,told-to-stop         |
        task=older-spec-version,needs-n1 n1=none          |
        task=old,needs-n1                     |
        web=scales-by-cpu      | True True
    """
    check(table, changed_in_place)


def test_a_version_that_ended_early_awaits_the_ports_that_are_in_use():
    table = """
        task=stopped,listens-on-9100 task2=old,listens-on-80,listens-on-9100                              | [80, 9100]
        task=stopped,listens-on-9100,ended-10s-ago task2=old,listens-on-80,listens-on-9100 | [9100]
        task=told-to-stop,lost,listens-on-9100,ended-10s-ago task2=old,listens-on-80,listens-on-9100 | [80, 9100]
        task=told-to-stop,lost,ended-in-8000s task2=listens-on-80,slot2 web=2-replicas | []
        task=told-to-stop,lost,proven task2=listens-on-80,slot2 web=2-replicas                  | []
        task=told-to-stop,lost task2=listens-on-80,slot2 web=2-replicas                              | [80]
        task=listens-on-9100,slot2 task2=old,listens-on-80,listens-on-9100 web=2-replicas | [9100]
        task=stopped,listens-on-9100,ended-40s-ago task2=old,listens-on-80,listens-on-9100 | [9100]
        task=told-to-stop,complete,listens-on-9100 task2=old,listens-on-80,listens-on-9100                    | [9100]
        task=told-to-stop,lost,proven,listens-on-9100 task2=listens-on-80,slot2 web=2-replicas                | [80]
        task=told-to-stop,lost,ended-in-1100s task2=listens-on-80,slot2 web=2-replicas | []
        task=told-to-stop,changed-40s-ago task2=listens-on-80,slot2 web=2-replicas        | []
        task=told-to-stop,changed-41s-ago task2=listens-on-80,slot2 web=2-replicas        | [80]
        task=presumed-lost,on-n2,changed-10s-ago n2=down task2=listens-on-80,slot2 web=2-replicas | [80]
        task=stopped,old,ended-10s-ago task2=listens-on-80,slot2 web=2-replicas    | [80]
        task=stopped,publishes-80,listens-on-80 task2=old,listens-on-80,listens-on-9100 web=publishes-80 | [80]
    """
    check(table, lambda case: created(case).awaited_ports)


def test_the_ports_of_a_service_are_those_of_its_current_replicas():
    table = """
        web=2-replicas task=listens-on-80,must_listen:true,awaited_ports:9100            | [80]
        web=2-replicas task=listens-on-80,listens-on-9100 task2=listens-on-9100,told-to-stop | [80, 9100]
        web=2-replicas task=listens-on-80 task2=listens-on-9100,starting,slot2,told-to-stop          | [80]
        web=2-replicas,never-lost task=listens-on-80,listens-on-9100 task2=listens-on-9100,on-n2 n2=down    | [80, 9100]
        task=old,listens-on-80,stopped task2=stopped,status:{container:{listen_timed_out:true};timestamp:{seconds:990}}
            | []
    """
    check(table, lambda case: created(case).awaited_ports)


def test_a_replacement_inherits_the_attempts_of_its_version():
    table = """
        task=lost,crash-looping          | 3
        task=failed,crash-looping        | 4
        task=failed,crash-looping,older-spec-version | 1
        task=old,crash-looping           | 0
    """
    check(table, lambda case: created(case).restarts.attempts)


def test_the_restart_of_a_task_on_trial_is_on_trial():
    table = """
        web=update-failed,start-first task=old task2=failed,on-trial | True
        task=failed                                           | False
    """
    check(table, lambda case: created(case).on_trial)


def test_restarts_on_the_node_count_within_the_window():
    def is_restarted(case):
        case.task.spec.restart.max_attempts, case.task.spec.restart.window.seconds = 2, 50
        return restart.should_restart(case.web, case.task, case.tasks)

    table = """
        task=failed,status.container:{local_restarts:1;first_ended_at:{seconds:900}} | True
        task=failed,status.container:{local_restarts:2;first_ended_at:{seconds:900}} | False
        task=failed,status.container:{local_restarts:2;first_ended_at:{seconds:899}} | True
    """
    check(table, is_restarted)


def test_an_update_begins_with_a_replacement_that_is_not_stable_yet():
    table = """
        web=2-replicas task=old task2=old,slot2,replaces-task                                        | 1
        web=2-replicas task=old task2=old,slot2,replaces-task,running-since-7s-ago              | 2
        web=2-replicas,parallelism-1,monitor-200s task=old task2=old,slot2,replaces-task | 2
    """
    check(table, lambda case: created(case).slot)


def test_a_job_gives_each_completion_its_own_slot():
    table = """
        web=job,2-completions task=complete | 2
        web=job,2-completions               | 2
    """
    check(table, lambda case: created(case).slot)


def test_workers_of_older_releases_get_the_ports_that_all_replicas_or_else_the_last_one_had():
    table = """
        web=3-replicas task=listens-on-80 task2=slot2,listens-on-80,listens-on-9100 | [80]
        web=3-replicas task=listens-on-80 task2=slot2,listens-on-9100      | [9100]
        web=3-replicas task2=slot2,listens-on-80                   | []
    """
    check(table, lambda case: created(case).predecessor_ports)


def test_only_a_served_port_gets_the_longer_of_the_explicit_deadlines():
    table = """
        web=publishes-80,deadline-10s,spec.rollback.deadline.seconds:20 task=old,listens-on-80 | 20
        web=publishes-80,deadline-10s task=old,listens-on-9100 | 0
    """
    check(table, lambda case: created(case).listen_deadline)


def test_an_update_replaces_the_most_advanced_task_of_a_slot():
    table = """
        task=old,in-restart-delay,failed task2=old | task2
        task=old,starting task2=old       | task2
        task=old,on-trial task2=old       | task2
    """
    check(table, lambda case: created(case).replaces)


def test_a_new_task_names_the_task_that_it_waits_for_and_the_order():
    table = """
        task=old                           | replaces task: spec version 1 → 2, stop-first
        task=old web=start-first           | replaces task: spec version 1 → 2, start-first
        task=failed                        | task failed: no reason given; starts 5 s later
        n1=drained n2 task2=prepared-move,on-n2,failed | again, as task2 failed
    """
    check(table, lambda case: created(case).decisions[0].text)


def test_only_a_task_without_a_successor_is_given_up():
    table = """
        task=failed                      | create new READY, task SHUTDOWN (failed: no reason given)
        task=failed web=no-restart       | task SHUTDOWN (failed: no reason given; given up: *)
        task=failed task2 web=no-restart | task SHUTDOWN (failed: no reason given)
    """
    check(table, Situation.writes)
