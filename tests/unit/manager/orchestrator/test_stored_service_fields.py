"""What decisions store in a service's update status and gate. A new `resumed_at` restarts the deadlines."""

from flota.manager.operations.updates import gate_status, update_status
from flota.v1.objects_pb2 import Service
from tests.unit.manager.orchestrator.field_changes import changes, written
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import NOW


def service_changes(case: Situation) -> str:
    case.web.update_status.message = "update in progress"
    return ", ".join(changes(case.web, service) for service in written(case, Service))


def test_a_service_records_each_step_of_its_update():
    table = """
        # An outdated task starts an update, or reopens a completed update or rollback, unless one is under way.
        task=old                      | started_at=now state=UPDATING
        task=old web=update-completed | started_at=now state=UPDATING
        task=old web=rolled-back      | started_at=now state=ROLLBACK_STARTED
        task=old web=updating         | nothing

        # A start time in the future, from a former leader's clock, is reset.
        task=old web=updating,update-starts-in-1000s | started_at=now

        # An update records the dependency that it waits for. A service with nothing to update waits for none.
        task=old web=updating,needs-db-started db          | resumed_at=now waits_for=service db to start
        task=just-started web=updating,needs-db-started db | resumed_at=now waits_for=service db to start
        task=old web=needs-db-started db                   | started_at=now state=UPDATING waits_for=service db to start
        task=old,stopped task2 web=needs-db-started db     | nothing

        # A finished update records its completion. Without any task, its status is cleared instead.
        task=proven web=updating          | completed_at=now state=COMPLETED
        task=none web=updating,0-replicas | clears started_at state

        # A failed update is paused, and records the cause and the task.
        task=failed web=updating | cause=TASK_FAILED failed_task_id=task failure=task web.1 * state=PAUSED
        task=starting web=updating,deadline-10s | cause=DEADLINE failed_task_id=task failure=task web.1 * state=PAUSED
    """
    check(table, service_changes)


def test_a_service_records_each_step_of_its_release_command():
    table = """
        # The release stage begins now if it has no start time, or its update has yet to begin.
        task=old web=enters-release-stage,pre-start-step,counting-since-100s-ago,updating
            | resumed_at=now since=now; clears counted_since
        task=old web=release-stage | resumed_at=now since=now started_at=now state=UPDATING

        # A successful release command opens the gate, even after `service stop`. A new service then has no update
        # status.
        task=old task2=release-command,complete web=release-stage,updating
            | resumed_at=now verdict=the release * succeeded; clears stage
        task=old task2=release-command,complete,told-to-stop,by-service-stop web=release-stage,updating
            | * succeeded; clears stage
        task=none task2=release-command,complete web=release-stage,updating | verdict=*; clears stage started_at state

        # A failed release command fails the update, and is recorded as the failed task.
        task=old task2=release-command,failed web=release-stage,updating
            | cause=TASK_FAILED failed_task_id=task2 failure=the release *

        # Once the release command runs, an unmet dependency is recorded, but restarts no deadline.
        task=old task2=release-command web=release-stage,updating,needs-db-started db | waits_for=service db to start

        # A waiting gate opens once its stack's barrier is gone.
        task=old web=updating,gate-waiting | resumed_at=now; clears stage
    """
    check(table, service_changes)


def test_a_service_records_each_step_of_its_canary():
    table = """
        # A running canary gets its share of the requests, and the counts start from zero.
        task=old task2=canary web=canary-stage,updating,1-canary-requests,1-baseline-errors
            | counted_since=now percent=10 resumed_at=now; clears errors requests

        # A canary that crashes, fails its requests, or does not start in time is recorded as the failed task.
        task=old task2=canary,failed web=canary-stage,updating,canary-gets-10-percent
            | cause=TASK_FAILED failed_task_id=task2 failure=task * state=PAUSED verdict=task *; clears percent
        task=old task2=canary web=canary-stage,counting-since-100s-ago,updating,9-canary-requests,9-canary-errors
            | * failed_task_id=task2 *
        task=old task2=canary,starting web=canary-stage,counting-since-100s-ago,updating,deadline-10s
            | * failed_task_id=task2 *

        # The gate opens if the spec no longer has the canary's current step.
        task=old web=canary-stage,updating,1-steps-passed
            | resumed_at=now verdict=the canary's steps were removed; clears stage
    """
    check(table, service_changes)


def test_a_canary_step_ends_with_a_verdict():
    """Each service gets one more canary step of 60s, and has counted requests for 100s."""

    def at_end(case):
        case.web.MergeFrom(Situation("web=canary-stage,counting-since-100s-ago,updating").web)
        return service_changes(case)

    table = """
        # A step passes with 100 good requests. The next step follows, or after the last one the wait at the stack's
        # barrier.
        task=old task2=canary,confirmed web=canary-stage,100-canary-requests
            | resumed_at=now since=now step=1 verdict=step 1 of 2 of the canary passed: *; clears counted_since
        task=old task2=canary,confirmed web=100-canary-requests,canary-gets-10-percent,barrier-after-canary
            | resumed_at=now stage=WAITING step=1 verdict=*; clears counted_since percent

        # With fewer requests, the canary needs a promotion, unless it is set to continue.
        task=old task2=canary,confirmed web=99-canary-requests        | cause=NEEDS_PROMOTION failure=too few *
        task=old task2=canary,confirmed web=continues-on-few-requests | * verdict=too few *; clears stage

        # Even a few requests fail the canary if all of them were errors.
        task=old task2=canary,confirmed web=4-canary-requests,4-canary-errors | * failed_task_id=task2 *
    """
    check(table, at_end)


def test_a_rollback_restores_the_previous_version_unless_it_is_refused():
    previous = "previously-stopped,previously-old,previous-version-1"
    web = Situation(f"web=updating,canary-stage,previous-unproven,canary-gets-10-percent,{previous}").web
    back = update_status.failed(web, "for a reason", "crash", "task", NOW, roll_back=True)
    assert (back.spec.task, back.spec.stopped, back.spec_version.index) == (web.previous_spec.task, False, 1)
    assert (back.gate.stage, back.gate.percent, back.update_status.started_at.seconds) == (0, 0, NOW)
    assert not back.HasField("previous_spec_version")
    assert back.standing == web.previous_standing

    def if_refused(case):
        case.world.rollback_refusal = lambda _: "its secret is gone"
        return case.update_message()

    table = """
        # A refused rollback pauses the update. The message gives the refusal only if the service was set to roll back.
        web=updating,rolls-back-on-failure,has-previous-spec task=failed
            | update paused *; it cannot be rolled back: its secret *
        web=updating task=failed                               | update paused * of task task
        web=updating,canary-stage task=old task2=canary,failed | update paused *; it cannot be rolled back: its secret *
        web=updating,release-stage task=old task2=release-command,failed | update paused *: no reason given
    """
    check(table, if_refused)


def test_a_resumed_update_forgets_its_failure():
    web = Situation("web=updating").web
    assert changes(web, update_status.paused(web, NOW)) == "paused_by_user state=PAUSED"
    table = """
        # Resuming after a user's pause wakes the service, and keeps its gate as it is.
        web=update-paused,asleep,canary-stage | resumed_at=now state=UPDATING; clears asleep_since paused_by_user

        # Resuming after a failure is a retry: the gate starts a new attempt, and the failure and pulled images are
        # forgotten.
        web=update-failed,canary-stage,counting-since-100s-ago
            | attempt=1 resumed_at=now retried_at=now state=UPDATING; clears counted_since failure since
        web=update-failed,task-missed-deadline,prefetched-on-n1
            | resumed_at=now retried_at=now state=UPDATING; clears cause failed_task_id failure fetched
    """
    check(table, lambda case: changes(case.web, update_status.resumed(case.web, NOW)))


def test_a_version_is_remembered_until_it_passes_its_gate():
    web = Situation("web=canary-stage,missing-secret,missing-config,other-version-unpassed").web
    gate_status.close(web)
    web.previous_spec.CopyFrom(web.spec)
    web.spec.task.force_update = 1
    assert not gate_status.is_new_version(web.previous_spec, web.spec)
    web.spec.task.container.secrets[0].secret_id = web.spec.task.container.configs[0].config_id = "recreated"
    assert gate_status.is_new_version(web.previous_spec, web.spec)
    gate_status.close(web)
    assert gate_status.has_not_passed(web, web.spec)
    passed = gate_status.opened(web, "promoted", NOW)
    assert (passed.gate.unpassed, passed.decisions[-1].text) == (["other"], "promoted")
    assert gate_status.opened(passed, "", NOW).gate.verdict == "promoted"
