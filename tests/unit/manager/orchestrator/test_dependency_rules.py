"""When `depends_on` holds back a service, as tables of situations."""

from flota.manager.orchestrator import dependencies
from flota.v1.stack_pb2 import Stack, StackRun
from tests.unit.manager.orchestrator.situations import Situation, check


def test_first_tasks_and_updates_wait_for_a_dependency():
    table = """
        web=after-db db db-task                              |
        web=after-db db                                      | service db to start
        web=after-db                                         |
        web=after-db task=none                               | service db, which does not exist
        web=after-db task=removed                            | service db, which does not exist
        web=after-db,job task=job_iteration.index:0          | service db, which does not exist
        web=after-db,job                                     |
        web=after-db db=stopped                              |
        web=after-db db=stopped task=none                    | service db to start: it is stopped
        web=after-db db=asleep,global                        |
        web=after-db db=updating db-task                     | service db to start: it is being updated
        web=after-db db=checked db-task=starting             |
        web=after-healthy-db db=checked db-task=starting     | service db to be healthy
        web=after-job db=job db-task                         | service db to complete
        web=after-job db=job db-task=complete                |
        web=after-job,restored:true db=job                   |
        web=after-db,restored:true db                        | service db to start
        web=after-db db=job,scheduled                        |
        web=after-job db=job,scheduled                       | service db to complete
        web=after-job db=job,schedule_status.succeeded_at:{} |
        web=after-db db=at-barrier                           |
        web=after-db db=gate.stage:STAGE_WAITING             | service db to start
        web=after-db,release db=gate.stage:STAGE_WAITING     |
        web=after-db,at-barrier db                           | service db to start
    """
    check(table, lambda case: dependencies.waits_for(case.web, case.tables))


def test_a_stopped_dependency_is_named_only_if_it_blocks_the_first_tasks():
    table = """
        web=after-db db=stopped task=none           | db
        web=after-db db=stopped                     |
        web=after-db db task=none                   |
        web=after-db,stopped db=stopped task=none   |
        web=after-db,zero db=stopped task=none      |
        web=after-db,scheduled db=stopped task=none |
    """
    check(table, lambda case: dependencies.stopped_dependency(case.web, case.tables))


def test_an_update_that_waits_fails_at_its_deadline_unless_the_dependency_advances():
    table = """
        web=after-db,updating task=old db                                               | waits for service db to start
        web=after-db,updating,short-deadline task=old db            | update paused at its deadline: it waited 10s for *
        web=after-db,updating,short-deadline task=old db=updating                       | waits for *
        web=after-job,updating,short-deadline task=old db=job db-task                   | update paused *
        web=after-job,long-updating task=old db=job db-task=status.applied_at.seconds:1 | waits for *
        web=after-job,long-updating task=old db=job db-task=starting                    | waits for *
        web=after-job,long-updating task=old db=job db-task=starting,looping            | update paused *
        web=after-db,long-updating task=old db db-task=starting                         | update paused *
        web=after-db,long-updating,release task=old db         | update paused before any task was replaced: it waited *
        web=after-db,updating,release task=old db                                       | waits for service db to start
        web=after-db,paused,release task=old db                                         |
    """
    check(table, Situation.update_message)


def waits_in_release(case: Situation) -> str:
    case.tables.stacks.put(Stack(id="shop", name="shop", run_id="run"))
    case.tables.stack_runs.put(StackRun(id="run", pending_services=["db"]))
    return dependencies.waits_for(case.web, case.tables)


def test_a_release_does_not_wait_for_a_service_that_it_updates_later():
    table = """
        web=after-db,in-stack,at-barrier db                   |
        web=after-db,in-stack,release db                      | service db to start
        web=after-db,in-stack,gate.barrier:STAGE_RELEASE db   | service db to start
        web=after-db,in-stack,at-barrier db=stopped task=none | * it is stopped
    """
    check(table, waits_in_release)


def test_a_release_waits_for_a_service_that_it_will_not_update():
    case = Situation("web=after-db,in-stack,at-barrier db")
    case.tables.stacks.put(Stack(id="shop", name="shop", run_id="run"))
    for run in (StackRun(id="run"), StackRun(id="run", pending_services=["db"], finished=True)):
        case.tables.stack_runs.put(run)
        assert dependencies.waits_for(case.web, case.tables) == "service db to start"
