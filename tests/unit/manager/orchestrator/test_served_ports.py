"""A new version has to serve what its slots served, and only a completed version says what is normal."""

from flota.manager.orchestrator import passive_replicas, slots
from flota.manager.orchestrator.update.verdicts import usual_run
from tests.unit.manager.orchestrator.situations import check

WAITS = "to-serve,waiting,awaited_ports:80"


def expectations(task):
    fields = {"serves": task.served_ports, "must-listen": task.must_listen, "passive": task.passive}
    return " ".join(name for name, value in fields.items() if value)


def of_new_task(case):
    return expectations(slots.new_slot_task(case.web, 1, case.world, case.task.desired_state, ""))


def of_amended_tasks(case):
    return "".join(map(expectations, passive_replicas.amendments(case.web, case.tasks, case.world, slots.Decision())))


def test_a_slot_keeps_its_served_ports_until_they_are_unpublished():
    table = f"""
        web=published task=old,serving                        | serves must-listen
        web=published task=old,http                           | serves must-listen
        web=published task=old,{WAITS}                        | serves must-listen
        web=published task=old,to-serve                       | serves
        web=published task=old,serves,metrics                 |
        task=old,serving                                      |
    """
    check(table, of_new_task)


def test_a_version_must_listen_until_it_has_served_in_this_update_or_rollback():
    table = """
        web=published,rolling-back task=old,serving                               | serves must-listen
        web=published,rolling-back task=stopped,serving,earlier task2=old,serving | serves must-listen
        web=published,rolling-back task=old,serving task2=serving,slot2,earlier   | serves
        web=published,updating task=stopped,serving task2=old,serving             | serves
    """
    check(table, of_new_task)


def test_only_a_slot_that_has_run_without_serving_is_passive():
    table = f"""
        web=published task=old,serves task2=old,slot2,serving                       | passive
        web=published task=old,serves,starting,passive:true task2=old,slot2,serving | passive
        web=published task=old,serves,starting task2=old,slot2,serving              | serves must-listen
        web=published task=old,serves,exited-early task2=old,slot2,serving          | serves must-listen
        web=published task=old,{WAITS} task2=old,slot2,serving                      | serves must-listen
    """
    check(table, of_new_task)


def test_a_task_that_may_need_a_lock_may_start_without_its_ports():
    late = "status.container.started_at.seconds:1"
    table = f"""
        web=published task=old,serving task2=old,slot2,serves                          | serves
        web=published task=old,serving,{late},status.error:'late'                      | serves
        web=published task=old,serving,{late},status.error:'late',predecessor_ports:81 | serves must-listen
        web=published task=old,serving,{late}                                          | serves must-listen
        web=published task=old,serving,status.error:'late'                             | serves must-listen
    """
    check(table, of_new_task)


def test_a_replica_becomes_passive_only_while_its_version_serves_in_another_slot():
    table = """
        task=to-serve task2=slot2,serving            | passive
        task=to-serve task2=slot2,serving,old        |
        task=to-serve task2=serving                  |
        task=to-serve task2=slot2,serving,n2 n2=down |
        task=to-serve task2=slot2,serves             |
    """
    check(table, of_amended_tasks)


def test_a_waiting_replica_becomes_passive_after_a_minute_if_its_version_has_completed():
    unproven = "web=updating,standing:STANDING_UNPROVEN"
    table = f"""
        task={WAITS},stale task2=slot2,serving                                                   | passive
        task={WAITS},young task2=slot2,serving                                                   |
        {unproven} task={WAITS},stale task2=slot2,serving                                        |
        {unproven} task={WAITS},stale,must_listen:true,status.error:'closed' task2=slot2,serving | serves
    """
    check(table, of_amended_tasks)


def test_only_the_crashes_of_the_last_completed_version_are_usual():
    def usual(case):
        case.web.previous_spec.task.CopyFrom(case.task.spec)
        case.web.previous_spec.task.container.image = "old"
        return usual_run(case.web, case.tasks)

    crashed = "failed,old,status.timestamp.seconds:940"
    table = f"""
        web=updating task={crashed}                                         | 20.0
        web=updating task={crashed},spec.container.image:'bad'              | inf
        web=rolling-back,previous_standing:STANDING_UNPROVEN task={crashed} | inf
    """
    check(table, usual)
