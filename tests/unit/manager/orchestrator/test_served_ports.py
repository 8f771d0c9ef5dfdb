"""A new version has to serve what its slots served, and only a completed version says what is normal."""

import math

from flota.manager.orchestrator.readiness.guess import passive_replicas
from flota.manager.orchestrator.supervision import slots
from flota.manager.orchestrator.update.verdicts import usual_run
from tests.unit.manager.orchestrator.situations import check


def expectations(task):
    fields = {"should serve": task.served_ports, "must listen to start": task.must_listen, "passive": task.passive}
    return ", ".join(name for name, value in fields.items() if value)


def of_new_task(case):
    return expectations(slots.new_slot_task(case.web, 1, case.world, case.task.desired_state, ""))


def of_amended_tasks(case):
    return "".join(map(expectations, passive_replicas.amendments(case.web, case.tasks, case.world, slots.Decision())))


def test_a_slot_keeps_its_served_ports_until_they_are_unpublished():
    table = """
        # A new task must open a published port on which its predecessor listened, or for which that was still waiting.
        web=publishes-80 task=old,serves-80                                | should serve, must listen to start
        web=publishes-80 task=old,listens-on-80                            | should serve, must listen to start
        web=publishes-80 task=old,slot-served-80,waits-for-ports,awaits-80 | should serve, must listen to start

        # If the predecessor runs without the slot's port, the new task is still expected to serve, but may start
        # without it.
        web=publishes-80 task=old,slot-served-80 | should serve

        # Nothing is expected if the slot never served the published port, or if the port is no longer published.
        web=publishes-80 task=old,publishes-80,listens-on-9100 | nothing
        task=old,serves-80                                     | nothing
    """
    check(table, of_new_task)


def test_a_version_must_listen_until_it_has_served_in_this_update_or_rollback():
    table = """
        # A restored version must listen before it starts, even if it served in a task that predates the rollback and
        # has stopped.
        web=publishes-80,rolling-back task=old,serves-80,slot-served-80 | should serve, must listen to start
        web=publishes-80,rolling-back task=stopped,serves-80,created-300s-ago task2=old,serves-80
            | should serve, must listen to start

        # It need not open a port that only the abandoned version has served.
        web=publishes-80,rolling-back task=old,serves-80 | nothing

        # A task may start without its port if its version serves now, or has served during this update.
        web=publishes-80,rolling-back task=old,serves-80 task2=serves-80,slot2,created-300s-ago | should serve
        web=publishes-80,updating task=stopped,serves-80 task2=old,serves-80                    | should serve
    """
    check(table, of_new_task)


def test_only_a_slot_that_has_run_without_serving_is_passive():
    table = """
        # A slot is passive if its task runs without the port while another slot serves, and it stays so through a
        # restart.
        web=publishes-80 task=old,publishes-80 task2=old,slot2,serves-80                  | passive
        web=publishes-80 task=old,publishes-80,starting,passive task2=old,slot2,serves-80 | passive

        # A task that is starting, exited early or waits for its port does not show that its slot is passive.
        web=publishes-80 task=old,publishes-80,starting task2=old,slot2,serves-80 | should serve, must listen to start
        web=publishes-80 task=old,publishes-80,exited-after-1s task2=old,slot2,serves-80
            | should serve, must listen to start
        web=publishes-80 task=old,slot-served-80,waits-for-ports,awaits-80 task2=old,slot2,serves-80
            | should serve, must listen to start
    """
    check(table, of_new_task)


def test_a_task_that_may_need_a_lock_may_start_without_its_ports():
    table = """
        # A passive replica suggests that the port needs a lock, so the serving slot's new task may start without it.
        web=publishes-80 task=old,serves-80 task2=old,slot2,publishes-80 | should serve

        # A task suggests a lock only if it waited at least 300s, started with a warning, and then opened all of its
        # awaited ports.
        web=publishes-80 task=old,serves-80,launched-long-ago,error-late | should serve
        web=publishes-80 task=old,serves-80,launched-long-ago,error-late,predecessor-port-81
            | should serve, must listen to start
        web=publishes-80 task=old,serves-80,launched-long-ago            | should serve, must listen to start
        web=publishes-80 task=old,serves-80,error-late                   | should serve, must listen to start
    """
    check(table, of_new_task)


def test_a_replica_becomes_passive_only_while_its_version_serves_in_another_slot():
    table = """
        # A replica that runs without its slot's port becomes passive if another replica serves.
        task=slot-served-80 task2=slot2,serves-80    | passive
        task=slot-served-80 task2=slot2,publishes-80 | nothing

        # A task that serves does not count if it has another version, is in the same slot or is unreachable.
        task=slot-served-80 task2=slot2,serves-80,old           | nothing
        task=slot-served-80 task2=serves-80                     | nothing
        task=slot-served-80 task2=slot2,serves-80,on-n2 n2=down | nothing
    """
    check(table, of_amended_tasks)


def test_a_waiting_replica_becomes_passive_after_a_minute_if_its_version_has_completed():
    table = """
        # Beside a replica that serves, a task becomes passive after it has waited for its port for 60s.
        task=slot-served-80,waits-for-ports,awaits-80,unchanged-since-90s-ago task2=slot2,serves-80 | passive
        task=slot-served-80,waits-for-ports,awaits-80,just-started task2=slot2,serves-80            | nothing

        # A task of an unproven version never becomes passive by waiting. Once it reports the closed port, it may start
        # without it.
        web=updating,unproven task=slot-served-80,waits-for-ports,awaits-80,unchanged-since-90s-ago
            task2=slot2,serves-80 | nothing
        web=updating,unproven
            task=slot-served-80,waits-for-ports,awaits-80,unchanged-since-90s-ago,must-listen,error-closed
            task2=slot2,serves-80 | should serve
    """
    check(table, of_amended_tasks)


def test_only_the_crashes_of_the_last_completed_version_are_usual():
    def usual(case):
        case.web.previous_spec.task.CopyFrom(case.task.spec)
        case.web.previous_spec.task.container.image = "old"
        run = usual_run(case.web, case.tasks)
        return "never usual" if run == math.inf else f"usual after {run:g}s"

    table = """
        # If the last completed version has crashed, a crash after half as long a run is usual.
        web=updating task=failed,old,ran-for-40s | usual after 20s

        # The crash of another version, or of one that never completed its update, excuses nothing.
        web=updating task=failed,old,ran-for-40s,third-image           | never usual
        web=rolling-back,previous-unproven task=failed,old,ran-for-40s | never usual
    """
    check(table, usual)
