"""The steps by which a new task, usually `task2`, takes over from a `task` that moves, as tables of situations."""

from flota.manager.orchestrator.moves import relocation
from flota.manager.orchestrator.moves.rebalance import movable
from flota.manager.orchestrator.supervision.slots import by_slot
from tests.unit.manager.orchestrator.situations import Situation, check


def test_the_steps_of_a_move():
    table = """
        # A move first creates a held task. The old task stops once the new one is prepared and its delay is over.
        n1=drained n2                                            | create new READY
        n1=drained n2 task2=prepared-move,on-n2,preparing        | nothing
        n1=drained n2 task2=prepared-move,on-n2,delay-ends-in-1s | nothing
        n1=drained n2 task2=prepared-move,on-n2                  | task2 READY, task SHUTDOWN (moved: *)

        # The old task also stops if the new one only lacks the old one's resources.
        n2 task2=prepared-move,needs-room-of-task | task2 READY, task SHUTDOWN (moved: *)

        # With start-first, the new task is on trial, and starts beside the old one once it is scheduled.
        n2 task2=prepared-move,on-n2,on-trial         | task2 RUNNING
        n2 task2=prepared-move,pending,on-n2,on-trial | nothing

        # A drain retries a failed move after the restart delay.
        n1=drained n2 task2=prepared-move,on-n2,failed,delay-ends-in-1s | nothing
        n1=drained n2 task2=prepared-move,on-n2,failed           | create new READY, task2 SHUTDOWN (the move failed: *)

        # A failed move is given up at once if the old task may stay on its node.
        n2 task2=prepared-move,on-n2,failed,delay-ends-in-1s           | task2 SHUTDOWN (the move failed: *)
        n2 task2=prepared-move,on-n2,failed task3=slot2 web=2-replicas | task2 SHUTDOWN (the move failed: *)

        # A move that finds no node waits during a drain, and is cancelled if the old task may stay.
        n1=drained n2 task2=prepared-move,unschedulable | nothing
        n2 task2=prepared-move,unschedulable            | task2 SHUTDOWN (the move is cancelled: task may stay)

        # A move waits for the scheduler if it has chosen a node, or if its new task was already told to run.
        n2 task2=prepared-move,pending,on-n2          | nothing
        n2 task2=moved,replaces-task,on-trial,pending | nothing

        # A move is cancelled if its chosen node does not fit. A task that is no move keeps waiting for its node.
        n2 task2=prepared-move,unschedulable,on-n2            | task2 SHUTDOWN (the move is cancelled: full)
        n1=drained n2 task2=prepared-move,unschedulable,on-n2 | task2 SHUTDOWN (the move is cancelled: full)
        n2 task=unschedulable,on-n2                           | nothing

        # A move is cancelled if its new task is outdated, unless the old task has the same spec.
        n2 task2=prepared-move,on-n2,old web=update-failed          | task2 SHUTDOWN (its spec is outdated)
        n2 task2=prepared-move,on-n2,old task=old web=update-failed | task2 READY, task SHUTDOWN (moved: *)
        n2 task2=prepared-move,on-n2,older-spec-version,needs-n2    | task2 READY, task SHUTDOWN (moved: *)

        # A failed or stuck update gives up its new task if the old task has to move.
        n1=drained n2 task=old task2=starting,on-n2 web=update-failed | task2 SHUTDOWN (its update is paused*)
        n1=drained n2 task=old task2=unschedulable web=update-paused  | task2 SHUTDOWN (its update is paused*)
    """
    check(table, Situation.writes)


def test_a_move_goes_on_in_the_order_of_its_service():
    table = """
        # With start-first, the old task stops once the new one is confirmed as running, or needs its resources.
        n2 task2=moved,replaces-task,on-trial,on-n2,confirmed | task SHUTDOWN
        n2 task2=moved,replaces-task,on-trial,on-n2           | nothing
        n2 task2=prepared-move,needs-room-of-task,on-trial    | task SHUTDOWN

        # A move waits while another replica is starting, or has moved and is still being monitored.
        n2 task2=prepared-move,on-n2 task3=slot2,starting web=2-replicas           | nothing
        n2 task2=prepared-move,on-n2 task3=slot2,moved,just-started web=2-replicas | nothing

        # An earlier move does not hold up the next one if its own task has to move again.
        n2 n1=drained task=moved,just-started                                               | create new
        n2 n1=drained task=moved,just-started task2=slot2,moved,just-started web=2-replicas | create new
        n2 task=moved,just-started task2=prepared-move,on-n2 task3=slot2 web=2-replicas     | task SHUTDOWN

        # A task on an unreachable node does not wait for the monitor time of another move.
        n2 n1=restarting task=evicted task2=slot2,on-n2,moved,just-started web=2-replicas,start-first,parallelism-1
            | create new

        # A task does not move if its version cannot be created and the new one has not passed its gate.
        n2 n1=drained task=old,missing-secret web=release-stage,update-paused | nothing

        # A drain cancels an update's new task if the update is held at its gate, but not if it is advancing.
        n2 n1=drained task=old task2=starting,on-n2 web=release-stage,update-paused | task2 SHUTDOWN
        n2 n1=drained task=old task2=starting,on-n2 web=updating,start-first        | nothing

        # A failed update does not cancel a move.
        n2 task2=prepared-move,on-n2,preparing web=update-failed | nothing

        # If the target node is drained too, the move starts over without waiting for its delay.
        n1=drained n2=drained task2=prepared-move,on-n2,delay-ends-in-1s web=start-first | create new, task2 SHUTDOWN

        # If the old task fails or loses its node, the move's new task is its only replacement.
        n2 task=failed task2=prepared-move,on-n2,on-trial | task SHUTDOWN
        n2 n1=left task2=prepared-move,on-n2,preparing    | task SHUTDOWN
    """
    check(table, Situation.task_writes)


def test_a_move_says_why_it_happens():
    table = """
        # The new task records the cause and the order of its move.
        n2 n1=drained                   | n1 is drained: starts after task stops
        n2 n1=rebooting web=start-first | n1 is about to be rebooted: starts before task stops
        n2 task=evicted                 | on n1: label: *
    """
    check(table, lambda case: case.tables.decide().groups[0].create[0].decisions[0].text)


def has_pair(case: Situation) -> bool:
    slots = by_slot(case.web, case.tasks, per_node=False)
    return relocation.pair_of(slots[1]) is not None


def test_a_move_pairs_a_new_task_with_the_running_task_that_it_replaces():
    table = """
        # A new task is paired with an old one only if it was created to move that very task.
        task2=prepared-move                | paired
        task2=replaces-task                | not paired
        task2=prepared-move,replaces-other | not paired

        # An old task that is held or has failed is not paired.
        task2=prepared-move task=held   | not paired
        task2=prepared-move task=failed | not paired
    """
    check(table, lambda case: "paired" if has_pair(case) else "not paired")


def test_a_move_lasts_until_the_old_task_has_stopped_and_the_new_one_is_ready():
    table = """
        # A service is moving while a task that a move created is not ready yet.
        task2=prepared-move | moving
        task=moved          | at rest
        task=starting       | at rest

        # It is also moving until the old task has stopped, unless the new task was stopped too.
        task=told-to-stop task2=moved,replaces-task         | moving
        task=stopped task2=moved,replaces-task              | at rest
        task=told-to-stop task2=moved,replaces-task,stopped | at rest
    """
    check(table, lambda case: "moving" if movable.is_moving(case.web, case.tables) else "at rest")
