"""Which tasks are evicted or removed, and what their stops wait for, as tables of situations."""

from flota.manager.orchestrator.moves import enforcer
from flota.manager.orchestrator.supervision import disruption, first_move, replacement
from flota.specs.task_states import short_name
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import NOW


def evictions(case: Situation) -> str:
    changed = (task for group in enforcer.evicted(case.n1, case.tables, NOW) for task in group.update)
    outcomes = {
        ("RUNNING", True): "has to move:",
        ("SHUTDOWN", True): "is shut down:",
        ("RUNNING", False): "stays after all",
    }
    return ", ".join(
        f"{outcomes[short_name(task.desired_state), bool(task.evicted)]} {task.evicted}" for task in changed
    )


def test_a_task_that_no_longer_fits_is_evicted():
    table = """
        # A running task has to move if its node breaks its constraints or is reserved for others. The newest reason is
        # shown.
        web=needs-n1              | nothing
        web=needs-n2              | has to move: * no longer meets constraints
        n1=reserved-for-db        | has to move: * is reserved for db
        web=needs-n2 task=evicted | has to move: * no longer meets constraints

        # A task that is no running replica is shut down at once, because no service has to spare it.
        web=needs-n2 task=starting   | is shut down: *
        web=needs-n2 task=no-service | is shut down: *

        # A task that has ended or is stopping is left alone, and so is a debug task, which stays with its target.
        web=needs-n2 task=failed       | nothing
        web=needs-n2 task=told-to-stop | nothing
        web=needs-n2 task=debug-task   | nothing

        # A node that is paused or down evicts nothing.
        web=needs-n2 n1=paused | nothing
        web=needs-n2 n1=down   | nothing

        # A task is held to its own constraints, unless the service's new ones can be applied to it in place.
        task=needs-n2,older-spec-version | nothing
        task=needs-n2,old                | has to move: *

        # A task has to move if its node lacks what it has reserved, after older tasks got their share. Normally n1 has
        # no resources.
        web=reserves-cpu                                   | has to move: * the resources reserved for it
        web=reserves-1024-bytes                            | has to move: * the resources reserved for it
        task=holds-2-gpus n1=has-1-gpus                    | has to move: *
        task=holds-named-gpu                               | has to move: * the resources reserved for it
        task=holds-1-gpus task2=holds-1-gpus n1=has-1-gpus | has to move: *

        # An eviction is cancelled when the task fits its node again.
        task=evicted | stays after all

        # The reader of a volume follows the volume's data to another node.
        n2=has-data home=on-n2 web=reads-replicated-volume            | has to move: volume data, which it reads, *
        n2=has-data home=on-n2 web=reads-replicated-volume,beside-web | has to move: *
        n1=has-data home web=reads-replicated-volume                  | nothing

        # A reader stays behind if it would get no replacement, or if its replicas cannot share the volume's node.
        n2=has-data home=on-n2 web=reads-replicated-volume,no-restart     | nothing
        n2=has-data home=on-n2 web=reads-replicated-volume,avoids-web     | nothing
        n2=has-data home=on-n2 web=reads-replicated-volume task=host-port | nothing
    """
    check(table, evictions)


def test_an_old_task_stops_first_only_for_a_task_that_is_sure_to_start():
    table = """
        # The old task stops only if the new task2 has a node, or gets one by that stop.
        task2=pending                 | task stays
        task2=pending,fits-after-task | task may stop

        # The old task runs on while the new one pulls its image on another node.
        task2=preparing       | task may stop
        task2=preparing,on-n2 | task stays

        # An old task does not wait for that pull if its machine shuts down, or if it does not run yet.
        task2=preparing,on-n2 n1=shutting-down | task may stop
        task2=preparing,on-n2 task=starting    | task may stop

        # The old task runs on while the new one tries to mount their volume with new driver options.
        task2=preparing,nfs-volume task=volume     | task stays
        task2=preparing,nfs-volume task=nfs-volume | task may stop
        task2=preparing,volume task=nfs-volume     | task may stop

        # New driver options hold up nothing once the new task is prepared, or if it needs the old task's room to try
        # them.
        task2=held,nfs-volume task=volume                    | task may stop
        task2=pending,fits-after-task,nfs-volume task=volume | task may stop
    """
    check(
        table,
        lambda case: (
            "task may stop" if replacement.may_stop_first(case.task2, [case.task], case.world) else "task stays"
        ),
    )


def test_a_move_fails_only_within_the_monitor_time():
    table = """
        # A move fails if the moved task or its retry ends within the monitor time of 5s.
        task=exited-after-1s,moved        | failed move
        task=exited-after-1s,retries-move | failed move
        task=exited-after-1s              | no failed move
        task=failed,ran-for-50s,moved     | no failed move

        # Without a monitor time no move fails, even if the node never confirmed that the task ran.
        task=failed,ran-for-50s,moved,asked-to-confirm web=monitor-0s | no failed move
    """
    check(table, lambda case: "failed move" if first_move.has_failed_move(case.web, case.task) else "no failed move")


def test_an_unproven_move_holds_up_the_others():
    table = """
        # A moved task holds up other moves until it has run for the monitor time of 5s.
        task=just-started,moved | other moves wait
        task=just-started       | other moves go on

        # The retry of a failed move holds them up even before it starts, unless the service has no monitor time.
        task=held,retries-move                | other moves wait
        task=held,retries-move web=monitor-0s | other moves go on

        # Once a moved task has run for 5s, no move waits for the next 65s: a minute plus the monitor time.
        task=just-started,moved task2=slot2,moved,running-since-5s-ago  | other moves go on
        task=just-started,moved task2=slot2,moved,running-since-69s-ago | other moves go on
        task=just-started,moved task2=slot2,moved,running-since-70s-ago | other moves wait
    """
    check(
        table,
        lambda case: (
            "other moves wait" if first_move.unproven_moves(case.web, case.tasks, NOW).slots else "other moves go on"
        ),
    )


def test_a_stop_waits_for_a_slot_that_is_back_soon():
    table = """
        # The stop of `task` waits for a replica that is starting, unless its machine shuts down or the parallelism
        # allows both.
        task2=slot2,starting                         | task web.2, which is not ready (* --update-parallelism 2 web)
        task2=slot2,starting n1=shutting-down        | nothing
        task2=slot2,starting web=largest-parallelism | nothing

        # The advice names the parallelism that would allow the stop, with the flag for a rollback during one.
        task2=slot2,starting task3=slot3,starting | * (* --update-parallelism 3 web)
        task2=slot2,starting web=rolling-back     | * (* --rollback-parallelism 2 web)

        # The advice names the risk of stopping another member of a declared quorum.
        task2=slot2,starting web=declares-quorum | * (to stop ready tasks anyway, at the risk of losing the quorum: *)
        task2=slot2,starting                     | * (to stop ready tasks anyway: *)

        # The advice is a rollback only if the update has failed and also has a version to go back to.
        task2=slot2,starting web=update-failed     | * (* --update-parallelism 2 web)
        task2=slot2,starting web=has-previous-spec | * (* --update-parallelism 2 web)

        # A stop does not wait for a replica in a crash loop, unless a move has put it there.
        task2=slot2,starting,crash-looping       | nothing
        task2=slot2,starting,crash-looping,moved | service web to be able to spare 1 of its tasks (to stop *)

        # Behind a replacement created since the update began 200s ago, a stop waits for its turn and blames no task.
        task2=slot2,starting,replaces-task web=updating                         | service web * (*)
        task2=slot2,starting,replaces-task,created-as-update-began web=updating | service web * (*)
        task2=slot2,starting,replaces-task,created-long-ago web=updating        | task web.2, * (*)

        # A stop blames a starting task that is no replacement by an update: an added replica, an old version or a
        # restart.
        task2=slot2,starting,replaces-task                         | task web.2, * (*)
        task2=slot2,starting web=updating                          | task web.2, * (*)
        task2=slot2,starting,replaces-task,old web=updating        | task web.2, * (*)
        task2=slot2,starting,replaces-task,is-restart web=updating | task web.2, * (*)

        # A stop does not wait for a replica that has done its work, or that is lost and gets no replacement.
        task2=slot2,complete web=no-restart                    | nothing
        task2=slot2,complete web=volume-per-slot,no-restart    | nothing
        task2=slot2,on-n2,presumed-lost n2=down web=no-restart | nothing
        task2=slot2,on-n2,presumed-lost n2=none web=no-restart | nothing

        # A stop waits for an unreachable replica only if that is replaced soon, as it always is when its node has left.
        task2=slot2,on-n2 n2=down                | task web.2, which is on an unreachable node (*)
        task2=slot2,on-n2 n2=left web=never-lost | task web.2, * (*)
        task2=slot2,on-n2 n2=down web=never-lost | nothing
        task2=on-n2 n2=down web=global           | nothing

        # A member of a quorum counts as available only while its node exists and is ready.
        task2=slot2,on-n2 n2 web=volume-per-slot         | nothing
        task2=slot2,on-n2 n2=none web=volume-per-slot    | task web.2, * (*)
        task2=slot2,on-n2 n2=unknown web=volume-per-slot | task web.2, * (*)

        # After its node's return, a member of a quorum is in doubt until it is confirmed or reported, for at most 30s.
        task2=slot2,on-n2 n2=back-10s-ago web=volume-per-slot                  | task web.2, * (*)
        task2=slot2,on-n2,confirmed n2=back-10s-ago web=volume-per-slot        | nothing
        task2=slot2,on-n2,reported-9s-ago n2=back-10s-ago web=volume-per-slot  | nothing
        task2=slot2,on-n2,reported-10s-ago n2=back-10s-ago web=volume-per-slot | nothing
        task2=slot2,on-n2 n2=back-40s-ago web=volume-per-slot                  | nothing

        # A ready replica holds up no stop: not after its move, not by a delay outside an update, and not while its move
        # awaits its turn.
        task2=slot2,moved web=volume-per-slot           | nothing
        task2=slot2 web=parallelism-1,update-delay-200s | nothing
        task2=slot2 task3=slot2,prepared-move           | nothing

        # The task of a job gets time to end only if it already runs.
        web=job           | its job to end, * (*)
        web=job task=held | nothing
    """
    check(table, lambda case: disruption.waits_for([case.task], case.tables, NOW))


def test_a_scale_down_removes_the_least_useful_slot():
    table = """
        # Of two equally useful slots, the one with the higher number is removed.
        task2=slot2                      | task2 REMOVE (*)
        task2=slot2 task=just-started    | task2 REMOVE (*)
        task2=slot2,pending task=pending | task2 REMOVE (*)

        # A task that is unready, has closed its ports, is evicted or may be unreachable goes before one that serves.
        task2=slot2 task=unready          | task REMOVE (*)
        task2=slot2 task=ports-closed     | task REMOVE (*)
        task2=slot2 task=evicted          | task REMOVE (*)
        task2=slot2 task=on-n2 n2=unknown | task REMOVE (*)

        # A task in a crash loop goes first until it has run for 10s.
        task2=slot2 task=crash-looping,just-started          | task REMOVE (*)
        task2=slot2 task=crash-looping,running-since-10s-ago | task2 REMOVE (*)
        task2=slot2 task=crash-looping                       | task2 REMOVE (*)

        # A task that is starting goes before one that runs, even if that is unready.
        task2=slot2,unready task=starting | task REMOVE (*)

        # A task that has failed, or keeps failing, goes before one that starts for the first time.
        task2=slot2,starting task=failed                 | task REMOVE (*)
        task2=slot2,starting task=starting,crash-looping | task REMOVE (*)

        # A task that has no node, does not fit its node or has a removed node goes before one that is starting.
        task2=slot2,starting task=pending                | task REMOVE (*)
        task2=slot2,starting task=unschedulable,on-n2 n2 | task REMOVE (*)
        task2=slot2,starting task=on-n2,held n2=none     | task REMOVE (*)

        # A volume does not change the order if it has no home, or belongs to one slot.
        task2=slot2 web=volume                                              | task2 REMOVE (*)
        task2=slot2,on-n2 n2 web=volume-per-slot home=of-web,of-slot2,on-n2 | task2 REMOVE (*)

        # The node with the most replicas loses one, and its outdated task goes first.
        task2=slot2 task=old task3=slot3,on-n2 n2 web=2-replicas | task REMOVE (*)
    """
    check(table, Situation.writes)
