"""What decisions store for workers, clients and the next leader. `-FIELD` means that a field is cleared."""

import copy

from google.protobuf import text_format
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp

from flota.manager.orchestrator import decision_log, enforcer, restart, task_version, tasks
from flota.manager.orchestrator.loop import decide
from flota.manager.orchestrator.rollout import gate_status
from flota.manager.orchestrator.update import update_status
from flota.v1.objects_pb2 import Service, Task
from tests.unit.manager.orchestrator.situations import Situation, check


def leaves(message, parents=()):
    for field, value in message.ListFields():
        path = (*parents, field.name)
        if field.name in ("decisions", "message"):
            continue
        if isinstance(value, Timestamp):
            yield path, f"={value.seconds}"
        elif field.name.endswith("spec_version"):
            yield path, f"={value.index}"
        elif isinstance(value, Message):
            yield from leaves(value, path)
        elif field.enum_type:
            yield path, "=" + field.enum_type.values_by_number[value].name.rpartition("_")[2]
        elif field.message_type:
            yield path, f"={len(value)}"
        else:
            yield path, "" if value is True else f"={value}"


def changes(before, after) -> str:
    old, new = dict(leaves(before)), dict(leaves(after))
    words = sorted(path[-1] + value for path, value in new.items() if old.get(path) != value)
    return " ".join(words + sorted(f"-{path[-1]}" for path in old.keys() - new.keys()))


def written(case: Situation, kind):
    return [obj for group in decide("web", case.world).groups for obj in group.update if isinstance(obj, kind)]


def task_changes(case: Situation) -> str:
    return ", ".join(f"{task.id} {changes(case.tables.get(task), task)}" for task in written(case, Task))


def service_changes(case: Situation) -> str:
    case.web.update_status.message = "update in progress"
    return ", ".join(changes(case.web, service) for service in written(case, Service))


def new_task(case: Situation) -> Task:
    [task] = [task for group in decide("web", case.world).groups for task in group.create]
    task.ClearField("id")
    return task


def test_a_new_task_has_the_settings_of_its_service():
    first = new_task(Situation("task=none"))
    assert changes(Task().status, first.status) == "applied_at=1000 timestamp=1000"
    assert (first.status.message, first.decisions[0].by) == ("created", "orchestrator")
    table = """
        task=none web=publishes-80                            | ports=1 target_ports=1
        task=none web=image_limits.key:'nofile'            | image_limits=1
        task=none web=job                                  | desired_state=COMPLETE index=1
        task=none web=global                               | node_id=n1 -slot
        task=old web=canary-stage,gate.attempt:4,scales-by-cpu | gate_attempt=4 kind=CANARY on_trial slot=*
        task=none web=release-stage,gate.attempt:4,post-start-hook
            | args=['migrate'] condition=NONE desired_state=COMPLETE gate_attempt=4 kind=COMMAND slot=* test=['NONE']
        task=none web=gate.stage:STAGE_RELEASE,pre-start-step,spec.task.container.args:'serve' | args=['serve'] *
    """
    check(table, lambda case: changes(first, new_task(case)))


def test_a_replacement_records_why_it_exists():
    after_loss = new_task(Situation("task=lost"))
    assert (after_loss.replaces, after_loss.former_node_id, after_loss.HasField("restarts")) == ("task", "n1", True)
    table = """
        task=failed                               | attempts=1 not_before=1005
        task=complete                             | after_success attempts=1 not_before=1005
        task=exited-after-1s,failed,moved            | attempts=1 failed_move not_before=1005 short_runs=1
        task=exited-after-1s,failed,after-20-short-runs | attempts=1 backoff not_before=1060 short_runs=21
        task=failed,status.container.local_restarts:2   | attempts=3 not_before=1005
        task=failed web=max-1-restart               | attempts=1 max_attempts=1 not_before=1005
        task=failed web=restart-window-9s | attempts=1 not_before=1005 seconds=9
        task=lost,standby                         | standby
        task=lost,just-started                           | early_losses=1
        task=lost,delay-ends-1s-ago          | early_losses=1
        task=lost,restarts.recent:900             | recent=[900.0]
        task=lost,node_id:'',formerly-on-n2  | former_node_id=n2
        task=lost,old                             | image=old spec_version=1
        task=lost,old web=publishes-80               | image=old ports=1 spec_version=0 target_ports=1
        task=lost,older-spec-version,needs-n1                 |
        task=lost,older-spec-version web=publishes-80            | ports=1 target_ports=1
        task=lost,exited-after-1s,must-keep-running   | replaces_running
        task=lost,must-keep-running,ended-90s-ago |
        task=old,pending,on-n2 n2                    | -former_node_id -not_before
        task=old                                  | replaces_running standby -not_before
        task=old web=start-first                  | desired_state=RUNNING on_trial replaces_running -not_before
        n1=drained n2                             | moves replaces_running standby -not_before
        n1=drained n2 task=restarts:{attempts:2;recent:900} task2=prepared-move,on-n2,failed,standby:false
            | attempts=2 former_node_id=n2 moves not_before=1005 recent=[900.0] standby
    """
    check(table, lambda case: changes(after_loss, new_task(case)))


def test_a_retry_is_a_move_until_a_task_has_run():
    retry = Task()
    restart.schedule(retry, Task(moves=True, status={"state": "TASK_STATE_REJECTED"}), 1000)
    assert retry.moves


def test_a_command_takes_no_port_address_or_traffic_from_the_replicas():
    network = "networks {target: 'back' aliases: 'db' addresses: '10.0.0.9' driver_options {key: 'stable-address'}}"
    task = Situation("task=one-per-node,volume,measured:true,endpoint.ports:{},target_ports.key:'tcp'").task
    text_format.Merge(network, task.spec)
    before = copy.deepcopy(task)
    tasks.make_command(task, ["sh"], keeps_volumes=True)
    expected = "args=['sh'] condition=NONE test=['NONE'] -max_replicas -measured -ports -target_ports"
    assert changes(before, task) == expected
    assert dict(leaves(task.spec.networks[0])) == {("target",): "=back"}


def test_a_task_records_each_step():
    table = """
        task=held,standby                    | task desired_state=RUNNING released_at=1000 -standby
        task=held web=job                    | task desired_state=COMPLETE released_at=1000
        task=held,pending web=job            | task desired_state=COMPLETE released_at=1000
        task=held web=stopped                | task desired_state=SHUTDOWN interrupted
        task=failed web=no-restart           | task desired_state=SHUTDOWN
        task=failed task2=stopped            | task desired_state=SHUTDOWN
        task=exited-after-1s,failed,moved web=no-restart | task desired_state=SHUTDOWN failed_move
        task=failed task2=stopped,meta.version.index:7 web=no-restart
            | task desired_state=SHUTDOWN resumed_at=1000 resumed_index=8
        task=failed task2=stopped web=no-restart cluster=feature-level-1 | task desired_state=SHUTDOWN resumed_at=1000
        task=returned,on-trial,interrupted:true
            | task desired_state=RUNNING resumed_at=1000 resumed_index=1
            -desired_state -interrupted -on_trial -reported_at
        task=returned,failed                 | task -desired_state -reported_at
        task=presumed-lost n1=down web=job,run-finished | task -desired_state
        task=held,on-trial web=global n1=paused | task -on_trial
        task=old,on-trial task2=on-trial web=update-failed | task -on_trial, task2 -on_trial
        n2 task2=prepared-move,on-n2 | task2 released_at=1000 -standby, task desired_state=SHUTDOWN interrupted
        web=updating task=old task2=starting | task desired_state=SHUTDOWN interrupted
        web=updating,start-first task=old task2=needs-room-of-task,on-trial
            | task desired_state=SHUTDOWN interrupted, task2 released_at=1000 -on_trial
        web=updating task=confirmed          | task proven
        web=updating task=proven             |
        web=updating                         | task confirmation_asked_at=1000
        web=updating,scales-by-cpu | task confirmation_asked_at=1000
        web=updating task=asked-to-confirm |
        web=updating,no-restart task=complete,told-to-stop |
        web=canary-stage,updating task=old task2=canary,on-trial,confirmed | task2 -on_trial
        web=canary-stage,updating task=old task2=canary,on-trial,just-started |
        web=canary-stage,updating task=old task2=canary,confirmed |
        task=older-spec-version,avoids-web,keeps-affinities            | task -constraints -keeps_affinities
        task=publishes-80,awaited_ports:80,older-spec-version | task -awaited_ports -target_ports
        web=updating,2-replicas task=confirmed task2=slot2,just-started               | task proven
        web=updating task=just-started                                         |
        web=updating,restart-on-failure task=complete,told-to-stop,must-keep-running | task proven
        task=old,unready task2=on-trial web=update-failed                    |
        task=old,on-n2 task2=on-trial web=update-failed,no-restart                | task2 -on_trial
        n2 task=starting task2=prepared-move,pending,on-n2,on-trial                 |
    """
    check(table, task_changes)


def test_a_new_way_to_apply_configs_needs_no_restart():
    case = Situation(
        "web=missing-config,spec.task.container.on_config_change:CONFIG_CHANGE_SIGNAL task=older-spec-version"
    )
    case.web.spec.task.container.on_config_change = "CONFIG_CHANGE_NOTHING"
    case.web.spec.task.container.configs[0].config_id = "next"
    assert task_version.updated_in_place(case.web, case.task, case.tables).spec == case.web.spec.task


def test_a_service_records_each_step_of_its_update():
    table = """
        task=old                       | started_at=1000 state=UPDATING
        task=old web=update-completed         | started_at=1000 state=UPDATING
        task=old web=rolled-back       | started_at=1000 state=STARTED
        task=old web=updating          |
        task=old web=updating,update_status.started_at.seconds:2000 | started_at=1000
        task=old web=updating,needs-db-started db | resumed_at=1000 waits_for=service db to start
        task=just-started web=updating,needs-db-started db | resumed_at=1000 waits_for=service db to start
        task=old web=needs-db-started db       | started_at=1000 state=UPDATING waits_for=service db to start
        task=old,stopped task2 web=needs-db-started db |
        task=proven web=updating       | completed_at=1000 state=COMPLETED
        task=none web=updating,0-replicas    | -started_at -state
        task=failed web=updating       | cause=FAILED failed_task_id=task failure=task web.1 * state=PAUSED
        task=starting web=updating,deadline-10s | cause=DEADLINE failed_task_id=task failure=task web.1 * state=PAUSED
        task=old web=gate.stage:STAGE_RELEASE,pre-start-step,counting-since-100s-ago,updating
            | resumed_at=1000 since=1000 -counted_since
        task=old web=release-stage           | resumed_at=1000 since=1000 started_at=1000 state=UPDATING
        task=old task2=release-command,complete web=release-stage,updating
            | resumed_at=1000 verdict=the release * succeeded -stage
        task=none task2=release-command,complete web=release-stage,updating | verdict=* -stage -started_at -state
        task=old task2=release-command web=release-stage,updating,needs-db-started db | waits_for=service db to start
        task=old web=updating,gate:{stage:STAGE_WAITING;since:{}} | resumed_at=1000 -stage
        task=old web=canary-stage,updating,gate.step:1 | resumed_at=1000 verdict=the canary's steps were removed -stage
        task=old task2=canary web=canary-stage,updating,gate:{canary:{requests:1};baseline:{errors:1}}
            | counted_since=1000 percent=10 resumed_at=1000 -errors -requests
        task=old task2=canary,failed web=canary-stage,updating,gate.percent:10
            | cause=FAILED failed_task_id=task2 failure=task * state=PAUSED verdict=task * -percent
        task=old task2=release-command,failed web=release-stage,updating
            | cause=FAILED failed_task_id=task2 failure=the release *
        task=old task2=canary web=canary-stage,counting-since-100s-ago,updating,gate.canary:{requests:9;errors:9}
            | * failed_task_id=task2 *
        task=old task2=canary,starting web=canary-stage,counting-since-100s-ago,updating,deadline-10s
            | * failed_task_id=task2 *
        task=old task2=release-command,complete,told-to-stop,by-service-stop web=release-stage,updating
            | * succeeded -stage
    """
    check(table, service_changes)


def test_a_canary_step_ends_with_a_verdict():
    def at_end(case):
        case.web.MergeFrom(Situation("web=canary-stage,counting-since-100s-ago,updating").web)
        return service_changes(case)

    table = """
        task=old task2=canary,confirmed web=canary-stage,gate.canary.requests:100
            | resumed_at=1000 since=1000 step=1 verdict=step 1 of 2 of the canary passed: * -counted_since
        task=old task2=canary,confirmed web=gate.canary.requests:100,gate.percent:10,gate.barrier:STAGE_CANARY
            | resumed_at=1000 stage=WAITING step=1 verdict=* -counted_since -percent
        task=old task2=canary,confirmed web=spec.canary.too_few:TOO_FEW_CONTINUE | * verdict=too few * -stage
        task=old task2=canary,confirmed web=gate.canary.requests:99 | cause=PROMOTION failure=too few *
        task=old task2=canary,confirmed web=gate.canary:{requests:4;errors:4} | * failed_task_id=task2 *
    """
    check(table, at_end)


def test_a_rollback_restores_the_previous_version_unless_it_is_refused():
    previous = "previous_spec:{stopped:true;task:{container:{image:'old'}}},previous_spec_version.index:1"
    web = Situation(f"web=updating,canary-stage,previous-unproven,gate.percent:10,{previous}").web
    back = update_status.failed(web, "for a reason", "crash", "task", 1000, roll_back=True)
    assert (back.spec.task, back.spec.stopped, back.spec_version.index) == (web.previous_spec.task, False, 1)
    assert (back.gate.stage, back.gate.percent, back.update_status.started_at.seconds) == (0, 0, 1000)
    assert not back.HasField("previous_spec_version")
    assert back.standing == web.previous_standing

    def if_refused(case):
        case.world.rollback_refusal = lambda _: "its secret is gone"
        return case.update_message()

    table = """
        web=updating,rolls-back-on-failure,has-previous-spec task=failed
            | update paused *; it cannot be rolled back: its secret *
        web=updating task=failed                             | update paused * of task task
        web=updating,canary-stage task=old task2=canary,failed | update paused *; it cannot be rolled back: its secret *
        web=updating,release-stage task=old task2=release-command,failed   | update paused *: no reason given
    """
    check(table, if_refused)


def test_a_resumed_update_forgets_its_failure():
    web = Situation("web=updating").web
    assert changes(web, update_status.paused(web, 1000)) == "paused_by_user state=PAUSED"
    table = """
        web=update-paused,asleep,canary-stage   | resumed_at=1000 state=UPDATING -asleep_since -paused_by_user
        web=update-failed,canary-stage,counting-since-100s-ago
            | attempt=1 resumed_at=1000 retried_at=1000 state=UPDATING -counted_since -failure -since
        web=update-failed,update_status:{cause:ROLLOUT_CAUSE_DEADLINE;failed_task_id:'task';prefetch:{fetched:'n1'}}
            | resumed_at=1000 retried_at=1000 state=UPDATING -cause -failed_task_id -failure -fetched
    """
    check(table, lambda case: changes(case.web, update_status.resumed(case.web, 1000)))


def test_a_version_is_remembered_until_it_passes_its_gate():
    web = Situation("web=canary-stage,missing-secret,missing-config,gate.unpassed:'other'").web
    gate_status.close(web)
    web.previous_spec.CopyFrom(web.spec)
    web.spec.task.force_update = 1
    assert not gate_status.is_new_version(web.previous_spec, web.spec)
    web.spec.task.container.secrets[0].secret_id = web.spec.task.container.configs[0].config_id = "recreated"
    assert gate_status.is_new_version(web.previous_spec, web.spec)
    gate_status.close(web)
    assert gate_status.has_not_passed(web, web.spec)
    passed = gate_status.opened(web, "promoted", 1000)
    assert (passed.gate.unpassed, passed.decisions[-1].text) == (["other"], "promoted")
    assert gate_status.opened(passed, "", 1000).gate.verdict == "promoted"


def test_the_decision_log_keeps_the_newest_records():
    for obj, kept in ((Task(), 12), (Service(), 20)):
        for now in range(30):
            decision_log.note(obj, "update", "text", now)
        assert [record.at.seconds for record in obj.decisions] == list(range(30 - kept, 30))


def test_the_decision_log_names_who_created_and_who_stopped_a_task():
    def authors(case):
        objects = (obj for group in decide("web", case.world).groups for obj in (*group.create, *group.update))
        return " ".join(record.by for obj in objects if isinstance(obj, Task) for record in obj.decisions)

    table = """
        task=failed                                        | restart restart
        task=old                                           | update
        n1=drained n2                                      | move
        n2 task2=prepared-move,on-n2                                   | move
        n1=drained n2 task2=prepared-move,on-n2,failed                 | move move
        web=updating task=old task2=starting               | update
        web=updating,start-first task=old task2=needs-room-of-task | update update
        web=update-failed task=old task2=unschedulable            | update
        web=canary-stage,update-failed task=old task2=canary            | update
        web=gate:{} task2=canary                           | update
        web=release-stage task=old          | update
        web=canary-stage task=old           | update
        web=stopped task=returned     | stop
        web=updating task=old,pending | update update
    """
    check(table, authors)


def test_an_eviction_replaces_the_cause_of_an_earlier_error():
    case = Situation("web=needs-n2 task=status.causes:CAUSE_OOM_ON_NODE")
    [task] = enforcer.evicted(case.n1, case.tables, 1000)[0].update
    assert (task.status.causes, task.decisions[-1].by) == ([], "enforcer")
    case = Situation("task=evicted")
    assert enforcer.evicted(case.n1, case.tables, 1000)[0].update[0].decisions[-1].by == "enforcer"
