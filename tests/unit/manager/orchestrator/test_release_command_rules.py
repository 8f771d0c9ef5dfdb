"""Release commands, and the gate that holds back a new version, as tables of situations.

Where the result is the update message, `nothing` means that the update goes on or stays paused without a new one.
"""

from flota.manager.operations.updates import gate_status
from flota.v1.releases_pb2 import Gate
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import NOW


def closed_gate(case: Situation) -> str:
    gate_status.close(case.web)
    gate = case.web.gate
    mark = ", marked as unpassed" if gate_status.has_not_passed(case.web, case.web.spec) else ""
    return f"{Gate.Stage.Name(gate.stage)}, attempt {gate.attempt}{mark}"


def release_task(case: Situation) -> str:
    [task] = [task for group in case.tables.decide().groups for task in group.create]
    container = task.spec.container
    parts = ["mounts the volume"] * len(container.mounts) + ["runs the step"] * len(container.pre_start)
    if not task.runs_only_steps:
        parts.append("runs the command")
    return ", ".join(parts)


def test_the_update_message_follows_the_release_command():
    table = """
        # The release command starts, unless the user has paused the update.
        web=release-stage task=old               | the release command runs
        web=release-stage,update-paused task=old | nothing

        # Without a release command to run, the update begins, unless its stack holds it at a barrier.
        web=enters-release-stage task=old | update in progress
        web=at-release-barrier task=old   | waits for the other services *

        # The command starts once. It starts again only if `service stop` has interrupted it.
        web=release-stage,updating task=old task2=release-command                         | nothing
        web=release-stage,updating task=old task2=release-command,stopped,by-service-stop | the release command runs

        # The update fails if the command fails, or is lost with its node.
        web=release-stage,updating task=old task2=release-command,failed | * the release command failed: *
        web=release-stage,updating task=old task2=release-command,lost   | * was lost with its node, and may have run
        web=release-stage,updating task=old task2=release-command,on-n2 n2=none
            | * was lost with its node, and may have run

        # A running command is limited by its own timeout, and not by the update's deadline.
        web=release-stage,updating,release-timeout-9s task=old task2=release-command | * did not end within 9s
        web=release-stage,updating,deadline-10s task=old task2=release-command       | nothing

        # A command that was told to stop counts as timed out. The default timeout is 5 minutes.
        web=release-stage,updating task=old task2=release-command,told-to-stop | * did not end within 5m0s

        # The update fails if the command has not started by the update's deadline, and says why.
        web=release-stage,updating task=old task2=release-command,pending                          | nothing
        web=release-stage,updating,deadline-10s task=old task2=release-command,unschedulable
            | * did not start within 10s: full
        web=release-stage,updating,deadline-10s task=old task2=release-command,starting    | * did not start within 10s:
        web=release-stage,updating,deadline-10s task=old task2=release-command,starting n1=unknown | * does not answer*

        # The deadline counts from the last progress of a slow download.
        web=release-stage,updating,deadline-10s task=old task2=release-command,preparing,downloaded-5s-ago | nothing
        web=release-stage,updating,deadline-10s task=old task2=release-command,preparing,downloaded-20s-ago
            | * did not start within 10s*

        # The command of another attempt must end first. It gets the deadline plus the timeout of 5 minutes.
        web=release-stage,updating task=old task2=release-command,of-other-attempt
            | waits for the previous release command to end
        web=release-stage,updating task=old task2=release-command,complete,of-other-attempt | the release command runs
        web=release-stage,updating,deadline-10s task=old task2=release-command,of-other-attempt
            | * has not ended within 5m10s
    """
    check(table, Situation.update_message)


def test_a_release_command_is_stopped_only_before_its_start_or_after_its_end():
    table = """
        # A command that has not started is cancelled once the gate no longer waits for it.
        web=gate-open task2=release-command,preparing                     | task2 SHUTDOWN (it is not needed any longer)
        web=release-stage,updating task=old task2=release-command,preparing | nothing

        # A command that has started runs on even then, because it may be a migration.
        web=gate-open task2=release-command,starting | nothing
        web=gate-open task2=release-command          | nothing

        # A command that has succeeded or missed its deadline is shut down with that reason.
        web=gate-open task2=release-command,complete               | task2 SHUTDOWN (it succeeded)
        web=gate-open,deadline-10s task2=release-command,preparing | task2 SHUTDOWN (it did not start within *)
    """
    check(table, Situation.writes)


def test_the_release_task_runs_the_steps_of_its_service():
    table = """
        # The release task also runs the service's pre_start steps, and mounts network volumes only for them.
        task=none web=release-stage,nfs-volume            | runs the command
        task=none web=release-stage,pre-start-step,nfs-volume,2-replicas
            | mounts the volume, runs the step, runs the command
        task=none web=enters-release-stage,pre-start-step | runs the step
    """
    check(table, release_task)


def test_a_new_version_closes_the_gate():
    table = """
        # A version without checks leaves the gate open. It counts as an attempt only if the service has had a gate.
        web                        | STAGE_OPEN, attempt 0
        web=other-version-unpassed | STAGE_OPEN, attempt 1

        # A version with checks stops at the first one. It is marked as unpassed, so that a rollback to it cannot skip
        # them. The previous version is not marked, because the replicas still run it.
        web=pre-start-step                | STAGE_RELEASE, attempt 1, marked as unpassed
        web=canary-stage                  | STAGE_CANARY, attempt 1, marked as unpassed
        web=canary-stage,same-as-previous | STAGE_CANARY, attempt 1
    """
    check(table, closed_gate)


def test_the_stage_after_a_release_command():
    table = """
        # After the release command the gate opens, unless the service has a canary or waits for those of its stack.
        web=release-stage                      | STAGE_OPEN
        web=release-stage,barrier-after-canary | STAGE_WAITING
        web=canary-stage,barrier-after-canary  | STAGE_CANARY
    """
    check(table, lambda case: Gate.Stage.Name(gate_status.at_step(case.web, 0, "", NOW).gate.stage))
