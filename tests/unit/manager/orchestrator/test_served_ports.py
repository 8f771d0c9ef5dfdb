"""A new version has to serve what its slots served, and only a completed version says what is normal."""

from flota.manager.orchestrator import passive_replicas, slots
from flota.manager.orchestrator.update.verdicts import usual_run
from tests.unit.manager.orchestrator.situations import check

WAITS = "slot-served-80,waits-for-ports,awaited_ports:80"


def expectations(task):
    fields = {"serves": task.served_ports, "must-listen": task.must_listen, "passive": task.passive}
    return " ".join(name for name, value in fields.items() if value)


def of_new_task(case):
    return expectations(slots.new_slot_task(case.web, 1, case.world, case.task.desired_state, ""))


def of_amended_tasks(case):
    return "".join(map(expectations, passive_replicas.amendments(case.web, case.tasks, case.world, slots.Decision())))


def test_a_slot_keeps_its_served_ports_until_they_are_unpublished():
    table = f"""
        web=publishes-80 task=old,serves-80                        | serves must-listen
        web=publishes-80 task=old,listens-on-80                           | serves must-listen
        web=publishes-80 task=old,{WAITS}                        | serves must-listen
        web=publishes-80 task=old,slot-served-80                       | serves
        web=publishes-80 task=old,publishes-80,listens-on-9100                 |
        task=old,serves-80                                      |
    """
    check(table, of_new_task)


def test_a_version_must_listen_until_it_has_served_in_this_update_or_rollback():
    table = """
        web=publishes-80,rolling-back task=old,serves-80                               | serves must-listen
        web=publishes-80,rolling-back task=stopped,serves-80,created-300s-ago task2=old,serves-80 | serves must-listen
        web=publishes-80,rolling-back task=old,serves-80 task2=serves-80,slot2,created-300s-ago   | serves
        web=publishes-80,updating task=stopped,serves-80 task2=old,serves-80             | serves
    """
    check(table, of_new_task)


def test_only_a_slot_that_has_run_without_serving_is_passive():
    table = f"""
        web=publishes-80 task=old,publishes-80 task2=old,slot2,serves-80                       | passive
        web=publishes-80 task=old,publishes-80,starting,passive:true task2=old,slot2,serves-80 | passive
        web=publishes-80 task=old,publishes-80,starting task2=old,slot2,serves-80              | serves must-listen
        web=publishes-80 task=old,publishes-80,exited-after-1s task2=old,slot2,serves-80          | serves must-listen
        web=publishes-80 task=old,{WAITS} task2=old,slot2,serves-80                      | serves must-listen
    """
    check(table, of_new_task)


def test_a_task_that_may_need_a_lock_may_start_without_its_ports():
    late = "status.container.started_at.seconds:1"
    table = f"""
        web=publishes-80 task=old,serves-80 task2=old,slot2,publishes-80                          | serves
        web=publishes-80 task=old,serves-80,{late},error-late                      | serves
        web=publishes-80 task=old,serves-80,{late},error-late,predecessor_ports:81 | serves must-listen
        web=publishes-80 task=old,serves-80,{late}                                          | serves must-listen
        web=publishes-80 task=old,serves-80,error-late                             | serves must-listen
    """
    check(table, of_new_task)


def test_a_replica_becomes_passive_only_while_its_version_serves_in_another_slot():
    table = """
        task=slot-served-80 task2=slot2,serves-80            | passive
        task=slot-served-80 task2=slot2,serves-80,old        |
        task=slot-served-80 task2=serves-80                  |
        task=slot-served-80 task2=slot2,serves-80,on-n2 n2=down |
        task=slot-served-80 task2=slot2,publishes-80             |
    """
    check(table, of_amended_tasks)


def test_a_waiting_replica_becomes_passive_after_a_minute_if_its_version_has_completed():
    unproven = "web=updating,standing:STANDING_UNPROVEN"
    table = f"""
        task={WAITS},unchanged-since-90s-ago task2=slot2,serves-80 | passive
        task={WAITS},just-started task2=slot2,serves-80                                                   |
        {unproven} task={WAITS},unchanged-since-90s-ago task2=slot2,serves-80                                        |
        {unproven} task={WAITS},unchanged-since-90s-ago,must_listen:true,error-closed task2=slot2,serves-80 | serves
    """
    check(table, of_amended_tasks)


def test_only_the_crashes_of_the_last_completed_version_are_usual():
    def usual(case):
        case.web.previous_spec.task.CopyFrom(case.task.spec)
        case.web.previous_spec.task.container.image = "old"
        return usual_run(case.web, case.tasks)

    crashed = "failed,old,ended-60s-ago"
    table = f"""
        web=updating task={crashed}                                         | 20.0
        web=updating task={crashed},spec.container.image:'bad'              | inf
        web=rolling-back,previous-unproven task={crashed} | inf
    """
    check(table, usual)
