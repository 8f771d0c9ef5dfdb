"""The records that say which part of the orchestrator created or stopped a task."""

from flota.manager.operations.updates import decision_log
from flota.manager.orchestrator.service_decision import decide
from flota.v1.objects_pb2 import Service, Task
from tests.unit.manager.orchestrator.situations import check


def test_the_decision_log_keeps_the_newest_records():
    for obj, kept in ((Task(), 12), (Service(), 20)):
        for now in range(30):
            decision_log.note(obj, "update", "text", now)
        assert [record.at.seconds for record in obj.decisions] == list(range(30 - kept, 30))


def test_the_decision_log_names_who_created_and_who_stopped_a_task():
    def authors(case):
        named_tasks = []
        for group in decide("web", case.world).groups:
            named_tasks += [("new task", task) for task in group.create]
            named_tasks += [(obj.id, obj) for obj in group.update if isinstance(obj, Task)]
        return ", ".join(f"{name} by {record.by}" for name, task in named_tasks for record in task.decisions)

    table = """
        # The restart supervisor logs the replacement of a crashed task, and `service stop` logs its own stops.
        task=failed               | new task by restart, task by restart
        web=stopped task=returned | task by stop

        # A move logs its start, its handover and its retry.
        n1=drained n2                                  | new task by move
        n2 task2=prepared-move,on-n2                   | task by move
        n1=drained n2 task2=prepared-move,on-n2,failed | new task by move, task2 by move

        # An update logs the creation of a new task, and the stop of the old one.
        task=old                                                   | new task by update
        web=updating task=old task2=starting                       | task by update
        web=updating,start-first task=old task2=needs-room-of-task | task by update, task2 by update
        web=updating task=old,pending                              | new task by update, task by update

        # An update also logs the creation of a release task or a canary.
        web=release-stage task=old | new task by update
        web=canary-stage task=old  | new task by update

        # An update logs the stop of the new tasks that it no longer needs, after a failure or once its gate is open.
        web=update-failed task=old task2=unschedulable       | task2 by update
        web=canary-stage,update-failed task=old task2=canary | task2 by update
        web=gate-open task2=canary                           | task2 by update
    """
    check(table, authors)
