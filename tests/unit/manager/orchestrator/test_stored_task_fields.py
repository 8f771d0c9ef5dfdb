"""What decisions store in tasks, for workers, clients and the next leader. field_changes.py has the notation."""

import copy

from google.protobuf import text_format

from flota.manager.orchestrator.model import task_version, tasks
from flota.manager.orchestrator.moves import enforcer
from flota.manager.orchestrator.service_decision import decide
from flota.manager.orchestrator.supervision import restart
from flota.v1.objects_pb2 import Task
from tests.unit.manager.orchestrator.field_changes import changes, leaves, written
from tests.unit.manager.orchestrator.situations import Situation, check
from tests.unit.manager.orchestrator.traits import NOW


def task_changes(case: Situation) -> str:
    return ", ".join(f"{task.id}: {changes(case.tables.get(task), task)}" for task in written(case, Task))


def new_task(case: Situation) -> Task:
    [task] = [task for group in decide("web", case.world).groups for task in group.create]
    task.ClearField("id")
    return task


def test_a_new_task_has_the_settings_of_its_service():
    """A result lists how the new task differs from the first task of a plain service."""
    first = new_task(Situation("task=none"))
    assert changes(Task().status, first.status) == "applied_at=now timestamp=now"
    assert (first.status.message, first.decisions[0].by) == ("created", "orchestrator")
    table = """
        # A new task copies its service's published ports and image limits.
        task=none web=publishes-80    | ports=1-entry target_ports=1-entry
        task=none web=has-image-limit | image_limits=1-entry

        # A job's task is to complete, and records its run. A global task has a node instead of a slot.
        task=none web=job    | desired_state=COMPLETE job_iteration=1; clears makes_volumes
        task=none web=global | node_id=n1; clears makes_volumes slot

        # A canary records the gate's attempt and starts on trial. Autoscaling does not measure it.
        task=old web=canary-stage,gate-attempt-4,scales-by-cpu
            | gate_attempt=4 kind=CANARY on_trial slot=canary-1; clears makes_volumes

        # A release task runs the release command once, without hooks or a health check.
        task=none web=release-stage,gate-attempt-4,post-start-hook
            | args=['migrate'] desired_state=COMPLETE gate_attempt=4 healthcheck.test=['NONE'] kind=RELEASE_COMMAND
            restart.condition=NONE slot=release; clears makes_volumes

        # A release task that only runs pre_start steps keeps the service's arguments.
        task=none web=enters-release-stage,pre-start-step,argument-serve | args=['serve'] *
    """
    check(table, lambda case: changes(first, new_task(case)))


def test_a_replacement_records_why_it_exists():
    """A result lists how the new task differs from the replacement of a lost task, which starts at once."""
    after_loss = new_task(Situation("task=lost"))
    assert (after_loss.replaces, after_loss.former_node_id, after_loss.HasField("restarts")) == ("task", "n1", True)
    table = """
        # A task that ended by itself uses up a restart attempt, and its replacement waits for the restart delay of 5s.
        task=failed   | attempts=1 not_before=in 5s
        task=complete | after_success attempts=1 not_before=in 5s

        # Restarts that the node made on its own count as attempts too.
        task=failed,2-local-restarts | attempts=3 not_before=in 5s

        # A short run is counted, and many in a row lengthen the delay up to 60s.
        task=failed,ran-for-1s,after-20-short-runs | attempts=1 backoff not_before=in 60s short_runs=21

        # The restart of a moved task that crashed early is marked as a failed move.
        task=failed,ran-for-1s,moved | attempts=1 failed_move not_before=in 5s short_runs=1

        # The time of a restart is not added to `recent` if the policy has only a limit, or only a window.
        task=failed web=max-1-restarts    | attempts=1 max_attempts=1 not_before=in 5s
        task=failed web=restart-window-9s | attempts=1 not_before=in 5s window=9s

        # A loss soon after the task's creation, or after its restart delay, is counted as an early loss.
        task=lost,just-started      | early_losses=1
        task=lost,delay-ends-1s-ago | early_losses=1

        # A replacement inherits the standby role, the times of earlier restarts, and the slot's last known node.
        task=lost,standby                     | standby
        task=lost,slot-restarted-100s-ago     | recent=100s ago
        task=lost,without-node,formerly-on-n2 | former_node_id=n2

        # An outdated task is replaced by its own version. With new ports it matches no version, and gets the number 0.
        task=lost,old                  | image=old spec_version=1
        task=lost,old web=publishes-80 | image=old ports=1-entry spec_version=0 target_ports=1-entry

        # If only constraints or ports have changed, the replacement has the current version.
        task=lost,older-spec-version,needs-n1         | nothing
        task=lost,older-spec-version web=publishes-80 | ports=1-entry target_ports=1-entry

        # If a task had to keep running but ended within 10s, its replacement has to as well (`replaces_running`).
        task=lost,exited-after-1s,must-keep-running | replaces_running
        task=lost,must-keep-running,ran-for-10s     | nothing

        # In an update or a drain, the new task has no restart delay. It waits on standby beside the running task, or
        # runs on trial with start-first.
        task=old                 | replaces_running standby; clears not_before
        n1=drained n2            | moves replaces_running standby; clears not_before
        task=old web=start-first | desired_state=RUNNING on_trial replaces_running starts_beside; clears not_before

        # If the old task was never assigned to its node, the new one has no former node and needs no standby.
        task=old,pending,on-n2 n2 | clears former_node_id not_before

        # A move whose new task has failed is retried after the restart delay, with the restart counters of the task
        # that moves.
        n1=drained n2 task=after-2-restarts,slot-restarted-100s-ago task2=prepared-move,on-n2,failed,off-standby
            | attempts=2 former_node_id=n2 moves not_before=in 5s recent=100s ago standby
    """
    check(table, lambda case: changes(after_loss, new_task(case)))


def test_a_retry_is_a_move_until_a_task_has_run():
    retry = Task()
    restart.schedule(retry, Task(moves=True, status={"state": "TASK_STATE_REJECTED"}), NOW)
    assert retry.moves


def test_a_command_takes_no_port_address_or_traffic_from_the_replicas():
    network = "networks {target: 'back' aliases: 'db' addresses: '10.0.0.9' driver_options {key: 'stable-address'}}"
    task = Situation("task=one-per-node,volume,measured,host-port,publishes-80").task
    text_format.Merge(network, task.spec)
    before = copy.deepcopy(task)
    tasks.make_command(task, ["sh"], keeps_volumes=True)
    assert changes(before, task) == (
        "args=['sh'] healthcheck.test=['NONE'] restart.condition=NONE; clears max_replicas measured ports target_ports"
    )
    assert dict(leaves(task.spec.networks[0])) == {("target",): "=back"}


def test_a_task_records_its_start_and_its_stop():
    table = """
        # A held task that has nothing to wait for is released: to run, or in a job to complete.
        task=held,standby         | task: desired_state=RUNNING released_at=now; clears standby
        task=held web=job         | task: desired_state=COMPLETE released_at=now
        task=held,pending web=job | task: desired_state=COMPLETE released_at=now

        # A task that is shut down is marked as interrupted only if it had not ended yet.
        task=held web=stopped                | task: desired_state=SHUTDOWN interrupted
        web=updating task=old task2=starting | task: desired_state=SHUTDOWN interrupted
        task=failed web=no-restart           | task: desired_state=SHUTDOWN

        # A moved task that crashed early and may not restart is itself marked as a failed move.
        task=failed,ran-for-1s,moved web=no-restart | task: desired_state=SHUTDOWN failed_move

        # A task that may not restart becomes its slot's newest, by time and by store index.
        # A task that is restarted does not.
        task=failed task2=stopped,store-index-7 web=no-restart
            | task: desired_state=SHUTDOWN resumed_at=now resumed_index=8
        task=failed task2=stopped                                        | task: desired_state=SHUTDOWN
    """
    check(table, task_changes)


def test_a_task_is_no_longer_presumed_lost():
    table = """
        # A task that still runs when its node returns is resumed as its slot's newest task, and gets traffic.
        task=returned,on-trial,interrupted
            | task: desired_state=RUNNING resumed_at=now resumed_index=1; clears interrupted on_trial
            set_aside.desired_state set_aside.reported_at

        # A task that has failed meanwhile, or whose job's run is over, only loses the mark `set_aside`.
        task=returned,failed                            | task: clears set_aside.desired_state set_aside.reported_at
        task=presumed-lost n1=down web=job,run-finished | task: clears set_aside.desired_state
    """
    check(table, task_changes)


def test_a_new_task_takes_over():
    table = """
        # The old task stops and the new one is released together, once the new one is prepared or needs the old one's
        # resources.
        n2 task2=prepared-move,on-n2 | task2: released_at=now; clears standby, task: desired_state=SHUTDOWN interrupted
        web=updating,start-first task=old task2=needs-room-of-task,on-trial
            | task: desired_state=SHUTDOWN interrupted, task2: released_at=now; clears on_trial

        # A move's new task is not released before it has been assigned to its node.
        n2 task=starting task2=prepared-move,pending,on-n2,on-trial | nothing

        # A trial ends if no other task holds the slot: there is none, it is on trial too, or its node no longer exists.
        # An unhealthy task still holds its slot.
        task=held,on-trial web=global n1=paused                    | task: clears on_trial
        task=old,on-trial task2=on-trial web=update-failed         | task: clears on_trial, task2: clears on_trial
        task=old,on-n2 task2=on-trial web=update-failed,no-restart | task2: clears on_trial
        task=old,unready task2=on-trial web=update-failed          | nothing

        # A canary's trial ends once, when it has outlasted the monitor time.
        web=canary-stage,updating task=old task2=canary,on-trial,confirmed    | task2: clears on_trial
        web=canary-stage,updating task=old task2=canary,on-trial,just-started | nothing
        web=canary-stage,updating task=old task2=canary,confirmed             | nothing
    """
    check(table, task_changes)


def test_an_update_records_the_proof_of_a_task():
    table = """
        # After the monitor time, the leader asks the node once to confirm that the task still runs.
        web=updating                       | task: confirmation_asked_at=now
        web=updating task=just-started     | nothing
        web=updating task=asked-to-confirm | nothing

        # A decision writes a task only once, so with that request, the flag `measured` for autoscaling has to wait.
        web=updating,scales-by-cpu | task: confirmation_asked_at=now

        # A confirmed task is marked as proven once, without waiting for other slots.
        web=updating task=confirmed                                     | task: proven
        web=updating task=proven                                        | nothing
        web=updating,2-replicas task=confirmed task2=slot2,just-started | task: proven

        # A task that has exited with status 0 needs a proof only if it had to keep running for the monitor time.
        web=updating,no-restart task=complete,told-to-stop                           | nothing
        web=updating,restart-on-failure task=complete,told-to-stop,must-keep-running | task: proven
    """
    check(table, task_changes)


def test_a_running_task_is_updated_in_place():
    table = """
        # A task loses an affinity or a target port that its service no longer has, without a restart.
        task=older-spec-version,avoids-web,keeps-affinities | task: clears constraints keeps_affinities
        task=publishes-80,awaits-80,older-spec-version      | task: clears awaited_ports target_ports
    """
    check(table, task_changes)


def test_a_new_way_to_apply_configs_needs_no_restart():
    case = Situation("web=missing-config,signals-config-change task=older-spec-version")
    case.web.spec.task.container.on_config_change = "CONFIG_CHANGE_NOTHING"
    case.web.spec.task.container.configs[0].config_id = "next"
    assert task_version.updated_in_place(case.web, case.task, case.tables).spec == case.web.spec.task


def test_an_eviction_replaces_the_cause_of_an_earlier_error():
    case = Situation("web=needs-n2 task=node-out-of-memory")
    [task] = enforcer.evicted(case.n1, case.tables, NOW)[0].update
    assert (task.status.causes, task.decisions[-1].by) == ([], "enforcer")
    case = Situation("task=evicted")
    assert enforcer.evicted(case.n1, case.tables, NOW)[0].update[0].decisions[-1].by == "enforcer"
