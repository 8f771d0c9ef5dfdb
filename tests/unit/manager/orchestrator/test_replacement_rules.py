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
        web=needs-n2 task=unwanted                                       |
        web=needs-n2 task=one_off.target_id:'other'                      |
        web=needs-n2 n1=paused                                           |
        web=needs-n2 n1=down                                             |
        web=needs-n2 task=service_id:''                                  | SHUTDOWN *
        task=needs-n2,scaled                                             |
        task=needs-n2,old                                                | RUNNING *
        n1=spec.reserved_for:'db'                                        | RUNNING * is reserved for db
        web=cpu                                                          | RUNNING * the resources reserved for it
        web=memory                                                       | RUNNING * the resources reserved for it
        task=assigned_generic:{kind:'gpu';count:2} n1=description.resources.generic:{kind:'gpu';count:1} | RUNNING *
        task=assigned_generic:{kind:'gpu';name:'a'}                      | RUNNING * the resources reserved for it
        task=evicted                                                     | RUNNING
        n2=has-data home=node_id:'n2' web=reader                      | RUNNING volume data, which it reads, *
        n2=has-data home=node_id:'n2' web=reader,no-restart           |
        n2=has-data home=node_id:'n2' web=reader,alone                |
        n1=has-data home web=reader                                   |
        task=assigned_generic.count:1 task2=assigned_generic.count:1 n1=description.resources.generic.count:1
            | RUNNING *
        web=needs-n2 task=evicted                               | RUNNING * no longer meets constraints
        n2=has-data home=node_id:'n2' web=reader task=host-port |
        n2=has-data home=node_id:'n2' web=reader,together | RUNNING *
    """
    check(table, evictions)


def test_the_log_driver_of_a_new_task():
    table = """
        task=none cluster=none                                           |
        task=none web=spec.task.log_driver.name:'syslog'                 | syslog
        task=none cluster=spec.default_log_driver.name:'syslog'          | syslog
        task=none cluster=spec.default_log_driver.name:'syslog',recovery.drill:true |
        task=none cluster=spec.default_log_driver.name:'local',recovery.drill:true | local
    """
    check(table, lambda case: created(case).log_driver.name)


def test_a_command_leaves_the_volumes_and_the_affinity_of_its_service():
    table = """
        web=volume,alone    | 0 mounts, 0 constraints
        web=tmpfs,beside-db | 1 mounts, 1 constraints
    """
    check(table, command_of)


def test_only_a_server_awaits_ports():
    table = """
        task=failed,status.container.listening_ports:80         | [80]
        task=failed,status.container.listening_ports:80 web=job | []
    """
    check(table, lambda case: created(case).awaited_ports)


def test_the_replacement_of_a_program_that_kept_running_must_keep_running():
    table = """
        task=old                                                       | True
        task=old,looping                                               | True
        task=old,looping,young                                         | True
        task=old,looping,restarts.after_success:true                   | True
        task=old,looping,restarts.after_success:true,young             | False
        task=old,delayed                                               | False
        task=old,delayed,replaces_running                              | True
        task=old,delayed,replaces_running,looping                      | False
        task=old,exited-early,unwanted,replaces_running web=no-restart | False
        task=exited-early,unwanted,replaces_running                    | True
        task=exited-early,removed,replaces_running                     | False
        task=exited-early,unwanted,replaces_running,lost               | False
        task=old,looping,restarts.after_success:true,running_since.seconds:990 | True
        task=old,delayed,replaces_running,looping task2=slot2,earlier web=two  | True
    """
    check(table, lambda case: created(case).replaces_running)


def test_an_old_task_stops_first_only_for_a_task_that_is_sure_to_start():
    table = """
        task2=pending                                     | False
        task2=pending,room_after:'task'                   | True
        task2=preparing                                   | True
        task2=preparing,n2                                | False
        task2=preparing,n2 n1=shutting-down               | True
        task2=preparing,n2 task=starting                  | True
        task2=preparing,share task=volume                 | False
        task2=preparing,share task=share                  | True
        task2=preparing,volume task=share                 | True
        task2=held,share task=volume                      | True
        task2=pending,room_after:'task',share task=volume | True
    """
    check(table, lambda case: replacement.may_stop_first(case.task2, [case.task], case.world))


def test_replaced_tasks_may_free_resources():
    table = """
        task=old                                        | False
        task=unwanted                                   | False
        task=old,unwanted                               | True
        task=old,stopped                                | False
        task=old,stopped,status.applied_at.seconds:1000 | True
    """
    check(table, lambda case: replacement.may_free_resources(case.web, case.world, slots.Decision()))


def test_a_restart_says_when_it_happens():
    table = """
        task=failed                                     | starts 5 s later
        task=failed,one-attempt                         | starts 5 s later, restart 1 of 1
        task=lost,one-attempt                           | starts at once
        task=lost,young,restarts.early_losses:20        | starts 60 s later
        task=exited-early,failed,restarts.short_runs:20 | starts 60 s later (crash loop: 21 short runs in a row)
    """
    check(table, lambda case: restart.restarts_in_words(case.task, case.tasks, 1000))


def test_a_task_says_why_it_is_not_restarted():
    table = """
        web=no-restart task=complete                              | it has done its work
        web=no-restart task=failed                                | * its restart condition is none
        web=one-attempt task=failed                               | * used up (1)
        web=one-attempt task=failed,spec.restart.window.seconds:9 | * used up (1 within 9 s)
        web=one-attempt task=failed,spec.restart.window.nanos:500000000 | * used up (1 within 0.5 s)
    """
    check(table, lambda case: restart.no_restart_in_words(case.web, case.task))


def test_attempts_are_counted_from_the_history_if_an_older_release_stored_none():
    table = """
        web=one-attempt task=failed task2=failed,not_before:{}           | False
        web=one-attempt task=failed task2=failed,not_before:{},restarts:{} | True
        web=one-attempt task=failed task2=failed                         | True
        web=one-attempt task=failed,old task2=failed,not_before:{}       | True
        web=one-attempt task=stopped task2=failed,not_before:{}          | True
    """
    check(table, lambda case: restart.should_restart(case.web, case.task2, case.tasks))


def test_a_move_fails_only_within_the_monitor_time():
    table = """
        task=exited-early                                                | False
        task=exited-early,moves                                          | True
        task=exited-early,failed_move                                    | True
        task=failed,moves                                                | False
        task=failed,moves,confirmation_asked_at:{} web=spec.update.monitor:{} | False
    """
    check(table, lambda case: first_move.has_failed_move(case.web, case.task))


def test_an_unproven_move_holds_up_the_others():
    table = """
        task=young                                       | False
        task=young,moves                                 | True
        task=held,failed_move                            | True
        task=held,failed_move web=spec.update.monitor:{} | False
        task=young,moves task2=slot2,moves,running_since.seconds:995 | False
        task=young,moves task2=slot2,moves,running_since.seconds:931 | False
        task=young,moves task2=slot2,moves,running_since.seconds:930 | True
    """
    check(table, lambda case: bool(first_move.unproven_moves(case.web, case.tasks, 1000).slots))


def test_a_stop_waits_for_a_slot_that_is_back_soon():
    table = """
        task2=slot2,starting                             | task web.2, which is not ready (* --update-parallelism 2 web)
        task2=slot2,starting web=rolling-back                            | * (* --rollback-parallelism 2 web)
        task2=slot2,starting n1=shutting-down                            |
        task2=slot2,starting,looping                                     |
        task2=slot2,starting,looping,moves                | service web to be able to spare 1 of its tasks (to go on: *)
        task2=slot2,starting,replacing                                   | task web.2, * (*)
        task2=slot2,starting,replacing web=updating                      | service web * (*)
        task2=slot2,starting web=updating                                | task web.2, * (*)
        task2=slot2,starting,replacing,old web=updating                  | task web.2, * (*)
        task2=slot2,starting,replacing,not_before:{} web=updating        | task web.2, * (*)
        task2=slot2,starting,replacing,meta.created_at.seconds:1 web=updating | task web.2, * (*)
        task2=slot2,complete web=no-restart                              |
        task2=slot2,n2 n2=down                                         | task web.2, which is on an unreachable node (*)
        task2=slot2,n2 n2=down web=never-lost                            |
        task2=slot2,n2 n2=left web=never-lost                            | task web.2, * (*)
        task2=slot2,n2,presumed-lost n2=down web=no-restart              |
        task2=n2 n2=down web=global                                      |
        task2=slot2,n2 n2 web=slot-volume                                |
        task2=slot2,n2 web=slot-volume                                   | task web.2, * (*)
        task2=slot2,n2 n2=unknown web=slot-volume                        | task web.2, * (*)
        task2=slot2,n2 n2=just-back web=slot-volume                      | task web.2, * (*)
        task2=slot2,n2,confirmed n2=just-back web=slot-volume            |
        task2=slot2,n2,status.applied_at.seconds:991 n2=just-back web=slot-volume |
        task2=slot2,n2 n2=status.since.seconds:960 web=slot-volume       |
        task2=slot2,starting web=failed                                  | * (* --update-parallelism 2 web)
        web=job task=held                                                         |
        web=job                                                                   | its job to end, * (*)
        task2=slot2,moves web=slot-volume                                         |
        task2=slot2,complete web=slot-volume,no-restart                           |
        task2=slot2 web=serial,spec.update.delay.seconds:200                      |
        task2=slot2,n2,status.applied_at.seconds:990 n2=just-back web=slot-volume |
        task2=slot2,starting,replacing,meta.created_at:{seconds:800;nanos:0} web=updating | service web * (*)
        task2=slot2,starting web=previous_spec:{}                                 | * (* --update-parallelism 2 web)
        task2=slot2,starting task3=slot:3,starting                                | * (* --update-parallelism 3 web)
        task2=slot2,starting web=spec.update.parallelism:18446744073709551615     |
        task2=slot2 task3=slot2,move                                              |
        task2=slot2,n2,presumed-lost web=no-restart                               |
    """
    check(table, lambda case: disruption.waits_for([case.task], case.tables, 1000))


def test_a_scale_down_removes_the_least_useful_slot():
    table = """
        task2=slot2                                   | task2 REMOVE (*)
        task2=slot2 task=unhealthy                    | task REMOVE (*)
        task2=slot2 task=closed                       | task REMOVE (*)
        task2=slot2 task=evicted                      | task REMOVE (*)
        task2=slot2 task=looping,young                | task REMOVE (*)
        task2=slot2 task=looping                      | task2 REMOVE (*)
        task2=slot2 task=young                        | task2 REMOVE (*)
        task2=slot2 task=n2 n2=unknown                | task REMOVE (*)
        task2=slot2,starting task=failed              | task REMOVE (*)
        task2=slot2,starting task=starting,looping    | task REMOVE (*)
        task2=slot2,starting task=pending             | task REMOVE (*)
        task2=slot2,starting task=unschedulable,n2 n2 | task REMOVE (*)
        task2=slot2 task=looping,running_since.seconds:990                      | task2 REMOVE (*)
        task2=slot2,unhealthy task=starting                                     | task REMOVE (*)
        task2=slot2,starting task=n2,held                                       | task REMOVE (*)
        task2=slot2,pending task=pending                                        | task2 REMOVE (*)
        task2=slot2 web=volume                                                  | task2 REMOVE (*)
        task2=slot2,n2 n2 web=slot-volume home=of-web,name:'data2',node_id:'n2' | task2 REMOVE (*)
        task2=slot2 task=old task3=slot:3,n2 n2 web=two                         | task REMOVE (*)
    """
    check(table, Situation.writes)


def test_an_empty_slot_waits_for_its_earlier_task():
    table = """
        task=unwanted                                | create new READY
        task=stopped                                 | create new RUNNING
        task=unwanted n1=down                        | create new READY
        task=unwanted web=spec.sleep_after:{}        | create new RUNNING
        task=unwanted web=spec.sleep_after:{},volume | create new READY
        task=unwanted n1=down web=spec.lost_after.duration.seconds:10 | create new RUNNING
    """
    check(table, Situation.writes)


def test_a_resumed_update_retries_the_slots_that_failed_in_it():
    table = """
        web=no-restart,updating task=failed,unwanted                     | False
        web=no-restart,updating,retried task=failed,unwanted             | True
        web=no-restart,completed,retried task=failed,unwanted            | False
        web=no-restart,updating,retried task=failed,unwanted,old         | False
        web=no-restart,updating,retried task=failed,unwanted,proven      | True
        web=no-restart,updating,retried task=complete,unwanted           | False
        web=no-restart,updating,retried task=complete,unwanted,replaces_running | True
        web=no-restart,updating,retried task=complete,unwanted,replaces_running,proven | False
        web=no-restart,rolling-back task=failed,unwanted                 | False
        web=no-restart,rolling-back task=failed,unwanted,old             | True
        web=no-restart,rolling-back task=stopped                         | True
        web=no-restart,rolling-back,retried task=failed,unwanted         | True
        web=no-restart,updating,retried task=failed,unwanted,earlier | False
        web=no-restart,updating,retried task=failed,unwanted,meta.created_at.seconds:800 | True
        web=no-restart,updating,retried task=failed,unwanted,status.applied_at.seconds:990 | False
        web=no-restart,rolling-back task=failed,unwanted,status.applied_at.seconds:800 | False
        web=no-restart,rolling-back task=failed,unwanted,status.applied_at.seconds:799 | True
    """
    check(table, lambda case: not slots.by_slot(case.web, case.tasks, False)[1].live)


def test_a_task_whose_version_cannot_be_created_waits_for_the_gate():
    table = """
        web=release task=old,secret       | True
        web task=old,secret               | False
        web=release task=old              | False
        web=release,published task=scaled | False
        web=release task=scaled,needs-n1  | False
    """
    check(table, lambda case: task_version.awaits_gate(case.web, case.task, case.tables))


def test_changes_that_need_no_restart_apply_in_place():
    table = """
        task=scaled,needs-n1                  | True False
        task=scaled,needs-n1 web=one-per-node | True False
        task=scaled,needs-n2,evicted          | True False
        task=scaled,needs-n1,evicted          | True False label
        task=scaled,needs-n1,unwanted         |
        task=scaled,needs-n1 n1=none          |
        task=old,needs-n1                     |
        web=spec.autoscale.target_cpu:50      | True True
    """
    check(table, changed_in_place)


def test_a_version_that_ended_early_awaits_the_ports_that_are_in_use():
    table = """
        task=stopped,metrics task2=old,http,metrics                              | [80, 9100]
        task=stopped,metrics,status.timestamp.seconds:990 task2=old,http,metrics | [9100]
        task=unwanted,lost,metrics,status.timestamp.seconds:990 task2=old,http,metrics | [80, 9100]
        task=unwanted,lost,status.timestamp.seconds:9000 task2=http,slot2 web=two | []
        task=unwanted,lost,proven:true task2=http,slot2 web=two                  | []
        task=unwanted,lost task2=http,slot2 web=two                              | [80]
        task=metrics,slot2 task2=old,http,metrics web=two                        | [9100]
        task=stopped,metrics,status.timestamp.seconds:960 task2=old,http,metrics | [9100]
        task=unwanted,complete,metrics task2=old,http,metrics                    | [9100]
        task=unwanted,lost,proven,metrics task2=http,slot2 web=two                | [80]
        task=unwanted,lost,status.timestamp.seconds:2100 task2=http,slot2 web=two | []
        task=unwanted,meta.updated_at.seconds:960 task2=http,slot2 web=two        | []
        task=unwanted,meta.updated_at.seconds:959 task2=http,slot2 web=two        | [80]
        task=presumed-lost,n2,meta.updated_at.seconds:990 n2=down task2=http,slot2 web=two | [80]
        task=stopped,old,status.timestamp.seconds:990 task2=http,slot2 web=two    | [80]
        task=stopped,serves,http task2=old,http,metrics web=published             | [80]
    """
    check(table, lambda case: created(case).awaited_ports)


def test_the_ports_of_a_service_are_those_of_its_current_replicas():
    table = """
        web=two task=http,must_listen:true,awaited_ports:9100            | [80]
        web=two task=http,metrics task2=metrics,unwanted                 | [80, 9100]
        web=two task=http task2=metrics,starting,slot2,unwanted          | [80]
        web=two,never-lost task=http,metrics task2=metrics,n2 n2=down    | [80, 9100]
        task=old,http,stopped task2=stopped,status:{container:{listen_timed_out:true};timestamp:{seconds:990}} | []
    """
    check(table, lambda case: created(case).awaited_ports)


def test_a_replacement_inherits_the_attempts_of_its_version():
    table = """
        task=lost,looping          | 3
        task=failed,looping        | 4
        task=failed,looping,scaled | 1
        task=old,looping           | 0
    """
    check(table, lambda case: created(case).restarts.attempts)


def test_the_restart_of_a_task_on_trial_is_on_trial():
    table = """
        web=failed,start-first task=old task2=failed,on_trial | True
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
        web=two task=old task2=old,slot2,replacing                                        | 1
        web=two task=old task2=old,slot2,replacing,running_since.seconds:993              | 2
        web=two,serial,spec.update.monitor.seconds:200 task=old task2=old,slot2,replacing | 2
    """
    check(table, lambda case: created(case).slot)


def test_a_job_gives_each_completion_its_own_slot():
    table = """
        web=job,spec.replicated_job.total_completions:2 task=complete | 2
        web=job,spec.replicated_job.total_completions:2               | 2
    """
    check(table, lambda case: created(case).slot)


def test_workers_of_older_releases_get_the_ports_that_all_replicas_or_else_the_last_one_had():
    table = """
        web=three task=http task2=slot2,http,metrics | [80]
        web=three task=http task2=slot2,metrics      | [9100]
        web=three task2=slot2,http                   | []
    """
    check(table, lambda case: created(case).predecessor_ports)


def test_only_a_served_port_gets_the_longer_of_the_explicit_deadlines():
    table = """
        web=published,short-deadline,spec.rollback.deadline.seconds:20 task=old,http | 20
        web=published,short-deadline task=old,metrics | 0
    """
    check(table, lambda case: created(case).listen_deadline)


def test_an_update_replaces_the_most_advanced_task_of_a_slot():
    table = """
        task=old,delayed,failed task2=old | task2
        task=old,starting task2=old       | task2
        task=old,on_trial task2=old       | task2
    """
    check(table, lambda case: created(case).replaces)


def test_a_new_task_names_the_task_that_it_waits_for_and_the_order():
    table = """
        task=old                           | replaces task: spec version 1 → 2, stop-first
        task=old web=start-first           | replaces task: spec version 1 → 2, start-first
        task=failed                        | task failed: no reason given; starts 5 s later
        n1=drained n2 task2=move,n2,failed | again, as task2 failed
    """
    check(table, lambda case: created(case).decisions[0].text)


def test_only_a_task_without_a_successor_is_given_up():
    table = """
        task=failed                      | create new READY, task SHUTDOWN (failed: no reason given)
        task=failed web=no-restart       | task SHUTDOWN (failed: no reason given; given up: *)
        task=failed task2 web=no-restart | task SHUTDOWN (failed: no reason given)
    """
    check(table, Situation.writes)
