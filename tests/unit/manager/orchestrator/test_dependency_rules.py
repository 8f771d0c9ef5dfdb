"""When `depends_on` holds back a service, as tables of situations."""

from flota.manager.orchestrator.rollout import dependencies
from flota.v1.stack_pb2 import Stack, StackRun
from tests.unit.manager.orchestrator.situations import Situation, check


def test_first_tasks_and_updates_wait_for_a_dependency():
    table = """
        # A service waits until its dependency has a started task, and has finished its update.
        web=needs-db-started db db-task          | nothing
        web=needs-db-started db                  | service db to start
        web=needs-db-started db=updating db-task | service db to start: it is being updated

        # A task that has yet to pass its health check counts as started, but not as healthy.
        web=needs-db-started db=health-check db-task=starting | nothing
        web=needs-db-healthy db=health-check db-task=starting | service db to be healthy

        # The condition `completed` waits until the job's task has succeeded.
        web=needs-db-completed db=job db-task          | service db to complete
        web=needs-db-completed db=job db-task=complete | nothing

        # A dependency that does not exist blocks only a service that has no tasks, apart from removed ones.
        web=needs-db-started task=none db=none    | service db, which does not exist
        web=needs-db-started task=removed db=none | service db, which does not exist
        web=needs-db-started db=none              | nothing

        # A dependency that does not exist blocks each new run of a job, but not a run that has begun.
        web=needs-db-started,job task=of-earlier-run db=none | service db, which does not exist
        web=needs-db-started,job db=none                     | nothing

        # A stopped dependency blocks only a service's first tasks, and a sleeping one blocks nothing.
        web=needs-db-started db=stopped task=none | service db to start: it is stopped
        web=needs-db-started db=stopped           | nothing
        web=needs-db-started db=asleep,global     | nothing

        # A version that a stack's rollback has restored waits for services, but not for jobs.
        web=needs-db-completed,restored db=job | nothing
        web=needs-db-started,restored db       | service db to start

        # A scheduled job counts as started, and as completed once a run has succeeded.
        web=needs-db-started db=job,scheduled       | nothing
        web=needs-db-completed db=job,scheduled     | service db to complete
        web=needs-db-completed db=job,run-succeeded | nothing

        # To avoid a deadlock, web ignores a dependency that waits at its gate, if a barrier holds that or web is at a
        # gate too.
        web=needs-db-started db=at-release-barrier         | nothing
        web=needs-db-started,release-stage db=gate-waiting | nothing
        web=needs-db-started db=gate-waiting               | service db to start

        # A service at a barrier still waits for a dependency that is no part of its stack's release.
        web=needs-db-started,at-release-barrier db | service db to start
    """
    check(table, lambda case: dependencies.waits_for(case.web, case.tables))


def test_a_stopped_dependency_is_named_only_if_it_blocks_the_first_tasks():
    table = """
        # A dependency is named if it is stopped, and the service has no tasks yet.
        web=needs-db-started db=stopped task=none | db
        web=needs-db-started db=stopped           | nothing
        web=needs-db-started db task=none         | nothing

        # A service that wants no tasks now is not blocked.
        web=needs-db-started,stopped db=stopped task=none    | nothing
        web=needs-db-started,0-replicas db=stopped task=none | nothing
        web=needs-db-started,scheduled db=stopped task=none  | nothing
    """
    check(table, lambda case: dependencies.stopped_dependency(case.web, case.tables))


def test_an_update_that_waits_fails_at_its_deadline_unless_the_dependency_advances():
    table = """
        # An update that has waited for 200s fails if that exceeds its deadline, unless the dependency is being updated.
        web=needs-db-started,updating task=old db                       | waits for service db to start
        web=needs-db-started,updating,deadline-10s task=old db      | update paused at its deadline: it waited 10s for *
        web=needs-db-started,updating,deadline-10s task=old db=updating | waits for *

        # A running job extends the default deadline, but not an explicit one.
        web=needs-db-completed,updating-past-deadline task=old db=job db-task=reported-long-ago | waits for *
        web=needs-db-completed,updating,deadline-10s task=old db=job db-task                    | update paused *

        # A starting task of the dependency counts as progress only in a job that is not in a crash loop.
        web=needs-db-completed,updating-past-deadline task=old db=job db-task=starting               | waits for *
        web=needs-db-completed,updating-past-deadline task=old db=job db-task=starting,crash-looping | update paused *
        web=needs-db-started,updating-past-deadline task=old db db-task=starting                     | update paused *

        # The wait before a release command has the same deadline. An update that the user has paused gets no new
        # message.
        web=needs-db-started,updating,release-stage task=old db      | waits for service db to start
        web=needs-db-started,updating-past-deadline,release-stage task=old db
            | update paused before any task was replaced: it waited *
        web=needs-db-started,update-paused,release-stage task=old db | nothing
    """
    check(table, Situation.update_message)


def waits_in_release(case: Situation) -> str:
    case.tables.stacks.put(Stack(id="shop", name="shop", run_id="run"))
    case.tables.stack_runs.put(StackRun(id="run", pending_services=["db"]))
    return dependencies.waits_for(case.web, case.tables)


def test_a_release_does_not_wait_for_a_service_that_it_updates_later():
    table = """
        # The stack's release has yet to update db. web ignores db only while its gate is closed and has a barrier.
        web=needs-db-started,in-stack,at-release-barrier db  | nothing
        web=needs-db-started,in-stack,release-stage db       | service db to start
        web=needs-db-started,in-stack,has-release-barrier db | service db to start

        # A stopped dependency blocks the first tasks even in a release.
        web=needs-db-started,in-stack,at-release-barrier db=stopped task=none | * it is stopped
    """
    check(table, waits_in_release)


def test_a_release_waits_for_a_service_that_it_will_not_update():
    case = Situation("web=needs-db-started,in-stack,at-release-barrier db")
    case.tables.stacks.put(Stack(id="shop", name="shop", run_id="run"))
    for run in (StackRun(id="run"), StackRun(id="run", pending_services=["db"], finished=True)):
        case.tables.stack_runs.put(run)
        assert dependencies.waits_for(case.web, case.tables) == "service db to start"
