"""When `depends_on` holds back a service, as tables of situations."""

from flota.manager.orchestrator import dependencies
from flota.v1.stack_pb2 import Stack, StackRun
from tests.unit.manager.orchestrator.situations import Situation, check


def test_first_tasks_and_updates_wait_for_a_dependency():
    table = """
        web=needs-db-started db db-task                              |
        web=needs-db-started db                                      | service db to start
        web=needs-db-started                                         |
        web=needs-db-started task=none                               | service db, which does not exist
        web=needs-db-started task=removed                            | service db, which does not exist
        web=needs-db-started,job task=of-earlier-run          | service db, which does not exist
        web=needs-db-started,job                                     |
        web=needs-db-started db=stopped                              |
        web=needs-db-started db=stopped task=none                    | service db to start: it is stopped
        web=needs-db-started db=asleep,global                        |
        web=needs-db-started db=updating db-task                     | service db to start: it is being updated
        web=needs-db-started db=health-check db-task=starting             |
        web=needs-db-healthy db=health-check db-task=starting     | service db to be healthy
        web=needs-db-completed db=job db-task                         | service db to complete
        web=needs-db-completed db=job db-task=complete                |
        web=needs-db-completed,restored:true db=job                   |
        web=needs-db-started,restored:true db                        | service db to start
        web=needs-db-started db=job,scheduled                        |
        web=needs-db-completed db=job,scheduled                       | service db to complete
        web=needs-db-completed db=job,schedule_status.succeeded_at:{} |
        web=needs-db-started db=at-release-barrier                           |
        web=needs-db-started db=gate.stage:STAGE_WAITING             | service db to start
        web=needs-db-started,release-stage db=gate.stage:STAGE_WAITING     |
        web=needs-db-started,at-release-barrier db                           | service db to start
    """
    check(table, lambda case: dependencies.waits_for(case.web, case.tables))


def test_a_stopped_dependency_is_named_only_if_it_blocks_the_first_tasks():
    table = """
        web=needs-db-started db=stopped task=none           | db
        web=needs-db-started db=stopped                     |
        web=needs-db-started db task=none                   |
        web=needs-db-started,stopped db=stopped task=none   |
        web=needs-db-started,0-replicas db=stopped task=none      |
        web=needs-db-started,scheduled db=stopped task=none |
    """
    check(table, lambda case: dependencies.stopped_dependency(case.web, case.tables))


def test_an_update_that_waits_fails_at_its_deadline_unless_the_dependency_advances():
    table = """
        web=needs-db-started,updating task=old db | waits for service db to start
        web=needs-db-started,updating,deadline-10s task=old db | update paused at its deadline: it waited 10s for *
        web=needs-db-started,updating,deadline-10s task=old db=updating                       | waits for *
        web=needs-db-completed,updating,deadline-10s task=old db=job db-task                   | update paused *
        web=needs-db-completed,updating-past-deadline task=old db=job db-task=reported-long-ago | waits for *
        web=needs-db-completed,updating-past-deadline task=old db=job db-task=starting                    | waits for *
        web=needs-db-completed,updating-past-deadline task=old db=job db-task=starting,crash-looping | update paused *
        web=needs-db-started,updating-past-deadline task=old db db-task=starting | update paused *
        web=needs-db-started,updating-past-deadline,release-stage task=old db
            | update paused before any task was replaced: it waited *
        web=needs-db-started,updating,release-stage task=old db | waits for service db to start
        web=needs-db-started,update-paused,release-stage task=old db                                         |
    """
    check(table, Situation.update_message)


def waits_in_release(case: Situation) -> str:
    case.tables.stacks.put(Stack(id="shop", name="shop", run_id="run"))
    case.tables.stack_runs.put(StackRun(id="run", pending_services=["db"]))
    return dependencies.waits_for(case.web, case.tables)


def test_a_release_does_not_wait_for_a_service_that_it_updates_later():
    table = """
        web=needs-db-started,in-stack,at-release-barrier db                   |
        web=needs-db-started,in-stack,release-stage db                      | service db to start
        web=needs-db-started,in-stack,gate.barrier:STAGE_RELEASE db   | service db to start
        web=needs-db-started,in-stack,at-release-barrier db=stopped task=none | * it is stopped
    """
    check(table, waits_in_release)


def test_a_release_waits_for_a_service_that_it_will_not_update():
    case = Situation("web=needs-db-started,in-stack,at-release-barrier db")
    case.tables.stacks.put(Stack(id="shop", name="shop", run_id="run"))
    for run in (StackRun(id="run"), StackRun(id="run", pending_services=["db"], finished=True)):
        case.tables.stack_runs.put(run)
        assert dependencies.waits_for(case.web, case.tables) == "service db to start"
