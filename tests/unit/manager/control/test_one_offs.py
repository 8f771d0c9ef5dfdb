"""Access to tasks (exec, attach, forward), and the creation and orchestration of one-off tasks."""

import asyncio
import copy
from contextlib import nullcontext
from random import Random

import pytest

from flota.docker_api.progress import is_up_to_date
from flota.manager.access.owners import caller_of, current_rights
from flota.manager.access.redaction import shown
from flota.manager.control.one_offs import MAX_AT_ONCE, create_debug_task, create_run_task
from flota.manager.findings.reboots.checks import Facts
from flota.manager.findings.reboots.plan import plan_reboot
from flota.manager.nodecalls import TaskCalls
from flota.manager.nodecalls.policy_denials import refusals_of
from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.service_decision import decide
from flota.manager.problems.rules.stalls import UPDATE_STALLED
from flota.manager.scheduler.loop import Scheduler
from flota.rpc.auth.callers import set_caller
from flota.rpc.contract import methods
from flota.rpc.errors import FailedPrecondition, InvalidArgument, PermissionDenied, ResourceExhausted
from flota.specs.ids import new_id
from flota.specs.images.image_ownership import namespace_of
from flota.specs.task_states import slot_name
from flota.v1.control_pb2 import CreateDebugTaskRequest, CreateRunTaskRequest
from flota.v1.tasks_pb2 import AttachRequest, CopyRequest, ExecRequest, ForwardRequest, ForwardStart, TopRequest
from flota.v1.types_pb2 import NodeAvailability, Platform, TaskState, UpdateStatus
from flota.v1.users_pb2 import Owner
from flota.worker.tasks.template import NodeFacts, expanded
from tests.unit.manager.control.signatures import Registry, require
from tests.unit.manager.control.users import BIND, volume
from tests.unit.manager.problems.support import found
from tests.unit.manager.volumes.objects import changed
from tests.unit.worker.images.signing import SigningKey

RUNNING, COMPLETE, SHUTDOWN = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE, TaskState.TASK_STATE_SHUTDOWN
PENDING = TaskState.TASK_STATE_PENDING


class Nodes:
    """Fake node calls. Records the task of the last call that reached a node."""

    def __init__(self, kind):
        self.kind, self.reached = kind, ""

    async def call(self, node_id, method, requests):
        self.reached = self.kind.FromString(await anext(requests)).start.task
        yield b""


async def enter(swarm, user, method, task, **start):
    kind = {"Exec": ExecRequest, "Attach": AttachRequest, "Forward": ForwardRequest, "Copy": CopyRequest}[method]

    async def requests():
        yield kind(start={"task": task, **start})

    set_caller(current_rights(swarm.store.trial(), caller_of(Owner(user=user, serial="1"), "")))
    nodes = Nodes(kind)
    async for _ in getattr(TaskCalls(swarm.store, nodes), method)(requests(), None):
        pass
    return nodes.reached


async def run(swarm, user="ben", service="web", **more):
    request = CreateRunTaskRequest(service_id=service, command=["migrate"], **more)
    return await swarm.do(user, create_run_task, request, new_id())


async def debug(swarm, user="ben", task="web", image="busybox", **more):
    return await swarm.do(user, create_debug_task, CreateDebugTaskRequest(task=task, image=image, **more), new_id())


async def change(swarm, thing, edit):
    changed = copy.deepcopy(swarm.store.table(type(thing)).get(thing.id))
    edit(changed)
    await swarm.cluster.put(changed)


async def turn(swarm, task, state, node="m1"):
    def edit(one):
        one.status.state, one.node_id = state, swarm.cluster.node(node).id if node else ""

    await change(swarm, task, edit)


def decided(swarm, service="web", later=0.0):
    world = World(swarm.store, swarm.cluster.clock.now() + later, Random(1))
    groups = decide(swarm.cluster.service(service).id, world).groups
    return {one.id: one for group in groups for one in group.update}, [one for it in groups for one in it.create]


@pytest.fixture
async def web(swarm):
    await swarm.create("ben", "web")
    return await swarm.cluster.add_task("web", 1, "m1")


WAYS_IN = {
    "exec": lambda swarm, user, name: enter(swarm, user, "Exec", name),
    "forward": lambda swarm, user, name: enter(swarm, user, "Forward", name),
    "cp": lambda swarm, user, name: enter(swarm, user, "Copy", name),
    "run": run,
    "debug": debug,
}


@pytest.mark.usefixtures("web")
@pytest.mark.parametrize("way", WAYS_IN)
async def test_operators_can_access_only_their_own_unprivileged_tasks(swarm, way):
    for name, text, stack in ("bank", "", "bank"), ("agent", BIND, "shop"):
        await swarm.create("", name, text, stack)
        await swarm.cluster.add_task(name, 1, "m1")
    for user, name in ("ben", "web"), ("ann", "bank"), ("", "agent"):
        assert await WAYS_IN[way](swarm, user, name)
    for user, name, why in (
        ("viewer", "web", "needs the role operator"),
        ("ben", "bank", "is of the stack bank"),
        ("ann", "agent", f"has a bind mount, so {way} needs the role admin"),
    ):
        with pytest.raises(PermissionDenied, match=why):
            await WAYS_IN[way](swarm, user, name)


@pytest.mark.parametrize("way", ["exec", "forward", "debug"])
async def test_a_task_stays_privileged_after_its_service_drops_the_bind_mount(swarm, way):
    await swarm.create("", "web", BIND, "shop")
    await swarm.cluster.add_task("web", 1, "m1")
    await change(swarm, swarm.cluster.service("web"), lambda one: one.spec.task.container.ClearField("mounts"))
    with pytest.raises(PermissionDenied, match="a bind mount"):
        await WAYS_IN[way](swarm, "ben", "web")
    assert await run(swarm)


async def test_an_operator_cannot_reach_a_privileged_task_through_an_admins_debug_task(swarm):
    await swarm.create("", "web", BIND, "shop")
    await swarm.cluster.add_task("web", 1, "m1")
    await turn(swarm, tools := await debug(swarm, ""), RUNNING)
    for method in "Exec", "Attach":
        with pytest.raises(PermissionDenied, match="a bind mount"):
            await enter(swarm, "ben", method, tools.id)


async def test_privileged_exec_and_attaching_to_a_replica_need_an_admin(swarm, web):
    with pytest.raises(PermissionDenied, match="exec --privileged needs the role admin"):
        await enter(swarm, "ben", "Exec", "web", privileged=True)
    with pytest.raises(PermissionDenied, match="attach needs the role admin"):
        await enter(swarm, "ben", "Attach", "web")
    await turn(swarm, task := await run(swarm), RUNNING)
    assert await enter(swarm, "ben", "Attach", "web.run-1") == task.id


async def test_forward_chooses_a_ready_replica(swarm, web):
    await change(swarm, web, lambda one: setattr(one.status.container, "unhealthy", True))
    await turn(swarm, await run(swarm), RUNNING)
    with pytest.raises(FailedPrecondition, match="no ready task"):
        await enter(swarm, "ben", "Forward", "web")
    second = await swarm.cluster.add_task("web", 2, "m1")
    assert await enter(swarm, "ben", "Forward", "web") == second.id
    assert await enter(swarm, "ben", "Forward", "web.1") == web.id


async def test_a_one_off_task_does_not_count_toward_max_replicas(swarm):
    await swarm.cluster.add_node("w1")
    await swarm.create("ben", "web", "task { placement { max_replicas: 1 } }")
    first, second = await run(swarm), await run(swarm)
    await turn(swarm, first, RUNNING)
    await turn(swarm, second, PENDING, "")
    replicas = [await swarm.cluster.add_task("web", slot, state=PENDING) for slot in (1, 2)]
    scheduler = Scheduler(swarm.store, swarm.cluster.clock, Random(1), swarm.store.trial())
    await scheduler.read_tables()
    outcome = scheduler.decide([swarm.store.tasks.get(one.id) for one in (second, *replicas)], 0.0)
    assert not outcome.unplaced
    assert {one[0] for one in outcome.placed} == {second.id, *(replica.id for replica in replicas)}


async def test_a_debug_image_is_subject_to_the_image_policies(swarm, web):
    assert (await debug(swarm)).image_limits == {"busybox": "shop"}
    with pytest.raises(PermissionDenied, match="was built for"):
        await debug(swarm, image=f"{namespace_of('bank')}web:latest")
    swarm.operations.registry = Registry()
    await require(swarm.cluster, example_com=SigningKey().public)
    with pytest.raises(InvalidArgument, match="has no signature"):
        await debug(swarm, image="example.com/app")
    await change(swarm, swarm.store.cluster, lambda one: one.spec.allowed_registries.append("example.com"))
    with pytest.raises(InvalidArgument, match="this swarm allows images from"):
        await debug(swarm)


async def test_a_debug_task_gets_no_variables_and_no_login_for_another_registry(swarm):
    await swarm.create(
        "ben", "web", "task { container { env: 'A=1' registry_auth: 'a-login' capability_drop: 'ALL' } }"
    )
    await swarm.cluster.add_task("web", 1, "m1")
    container = (await debug(swarm)).spec.container
    assert (container.env, container.registry_auth, container.capability_drop) == ([], "", ["ALL"])


async def test_a_run_task_keeps_the_services_limits_and_has_no_port_or_log(swarm):
    await swarm.create("ben", "web", "endpoint { ports { target_port: 80 published_port: 8080 } }")
    await change(swarm, swarm.cluster.service("web"), lambda one: one.spec.allow_from.append("api"))
    task = await run(swarm)
    assert (task.allow_from, task.image_limits) == (["api"], {"example.com/app:1": "shop"})
    assert (task.HasField("endpoint"), task.log_driver.name) == (False, "none")
    assert (await run(swarm, detach=True)).log_driver.name != "none"


@pytest.mark.usefixtures("web")
async def test_concurrent_tasks_get_different_slots_up_to_a_limit(swarm):
    tasks = await asyncio.gather(*(run(swarm) for _ in range(MAX_AT_ONCE)))
    assert len({task.slot for task in tasks}) == MAX_AT_ONCE
    with pytest.raises(ResourceExhausted):
        await run(swarm)
    await turn(swarm, tasks[0], COMPLETE)
    assert slot_name((await run(swarm)).slot) == "run-1"


async def test_a_volume_has_one_writer_at_a_time(swarm):
    await swarm.create("ben", "web", volume("data"))
    writer = await swarm.cluster.add_task("web", 1, "m1")
    assert [mount.source for mount in (await run(swarm)).spec.container.mounts] == [""]
    with pytest.raises(FailedPrecondition, match="flota service stop web"):
        await run(swarm, volumes=True)
    await swarm.update("ben", "web", "stopped: true")
    with pytest.raises(FailedPrecondition, match="still runs"):
        await run(swarm, volumes=True)
    await turn(swarm, writer, SHUTDOWN)
    await change(swarm, writer, lambda one: setattr(one, "desired_state", SHUTDOWN))
    task = await run(swarm, volumes=True)
    with pytest.raises(FailedPrecondition, match=r"the end of task web\.run-2"):
        await run(swarm, volumes=True)
    await swarm.update("ben", "web", "stopped: false")
    assert not decided(swarm)[1]
    await turn(swarm, task, COMPLETE)
    assert [one.slot for one in decided(swarm)[1]] == [1]


@pytest.mark.parametrize("text", ["stopped: true", "replicated { replicas: 0 }", "replicated_job {}", "global {}"])
async def test_a_run_task_runs_in_any_service_mode_and_is_never_replaced(swarm, text):
    await swarm.create("ben", "web", text)
    await turn(swarm, task := await run(swarm), RUNNING)
    assert task.id not in decided(swarm)[0]
    await turn(swarm, task, TaskState.TASK_STATE_FAILED)
    changed, created = decided(swarm)
    assert changed[task.id].desired_state == SHUTDOWN
    assert task.slot not in [one.slot for one in created]


@pytest.mark.usefixtures("web")
async def test_a_run_task_is_stopped_if_it_gets_no_node_or_its_node_is_drained(swarm):
    task = await run(swarm)
    assert task.id not in decided(swarm, later=50)[0]
    assert decided(swarm, later=61)[0][task.id].decisions[-1].text == "it got no node within 60 s"
    await turn(swarm, task, RUNNING)
    drain = NodeAvailability.NODE_AVAILABILITY_DRAIN
    await change(swarm, swarm.cluster.node("m1"), lambda one: setattr(one.spec, "availability", drain))
    assert decided(swarm)[0][task.id].decisions[-1].text == "its node is drained"


@pytest.mark.usefixtures("web")
async def test_a_run_tasks_scheduling_timeout_restarts_when_the_clock_steps(swarm):
    task = await run(swarm)
    swarm.store.waits_restart_at = swarm.cluster.clock.now() + 600
    assert [task.id in decided(swarm, later=later)[0] for later in (650, 670)] == [False, True]


async def test_a_reboot_waits_for_a_run_task_before_other_tasks_are_moved(swarm):
    await swarm.create("ben", "web", "replicated { replicas: 0 }")
    await turn(swarm, task := await run(swarm), RUNNING)

    async def plan():
        node = swarm.cluster.node("m1")
        return await plan_reboot(swarm.store, swarm.cluster.clock, node, Facts([]), unattended=False)

    assert "task web.run-1 is running there" in (await plan()).waits
    assert [one.reason for one in (await plan()).tasks] == ["the reboot waits for its end"]
    await turn(swarm, task, COMPLETE)
    assert not (await plan()).waits


async def test_a_run_tasks_failure_is_not_given_as_the_reason_for_missing_replicas(swarm, web):
    await change(swarm, web, lambda one: setattr(one.status, "error", "no such image"))
    await turn(swarm, web, PENDING)
    await turn(swarm, task := await run(swarm), TaskState.TASK_STATE_FAILED)
    await change(swarm, task, lambda one: setattr(one.status, "error", "a typo"))
    [problem] = await found(swarm.store, swarm.cluster.clock.now(), "service-replicas")
    assert problem.text.endswith("no such image")


async def test_a_run_task_does_not_hide_a_stalled_update(swarm, web):
    await turn(swarm, task := await run(swarm), TaskState.TASK_STATE_PREPARING)
    updating = UpdateStatus.STATE_UPDATING
    await change(swarm, swarm.cluster.service("web"), lambda one: setattr(one.update_status, "state", updating))
    later = int(swarm.cluster.clock.now()) + 86400
    await change(swarm, task, lambda one: one.status.applied_at.FromSeconds(later))
    assert await found(swarm.store, later, UPDATE_STALLED.name)


async def test_a_run_task_never_counts_as_up_to_date_for_dockers_client(swarm, web):
    assert not is_up_to_date(await run(swarm), swarm.cluster.service("web"))


async def test_a_debug_task_causes_no_warning_about_an_unenforced_network_policy(swarm):
    await swarm.create("ben", "web", 'allow_from: "api"')
    target = await swarm.cluster.add_task("web", 1, "m1")
    await turn(swarm, await debug(swarm), RUNNING)

    class Enforcing:
        async def ask(self, node_id, method, request, kind):
            return kind(enforcing_task_ids=[target.id])

    answer = await refusals_of(swarm.cluster.service("web"), swarm.store, Enforcing())
    assert not [one for one in answer.warnings if "debug-1" in one]


async def test_the_audit_log_records_each_one_off_task_and_deduplicates_forwards(swarm, web):
    await run(swarm)
    await debug(swarm)
    records = {(one.who, one.call, one.subject) for page in swarm.store.audits for one in page.records}
    assert {("user ben", "CreateRunTask", "web"), ("user ben", "CreateDebugTask", f"web.1.{web.id}")} <= records
    ben = current_rights(swarm.store.trial(), caller_of(Owner(user="ben", serial="1"), ""))
    for port in 80, 80, 81:
        request = ForwardRequest(start=ForwardStart(task="web", port=port))
        swarm.audit.note(methods()["/flota.v1.Tasks/Forward"], ben, request)("")
    assert [one.subject for one in swarm.audit._waiting] == ["web:80", "web:81"]


async def test_options_replace_the_services_settings_and_are_literal(swarm):
    await swarm.create("ben", "web", "task { container { env: ['A=1', 'B=2'] user: 'app' command: 'serve' } }")
    literal = 'A={{secret "key"}} {{{'
    task = await run(swarm, process={"env": [literal], "user": "0", "dir": "/srv", "entrypoint": ["sh"]})
    got = expanded(task, NodeFacts("n1", "m1", Platform())).spec.container
    assert (got.env, got.user, got.dir, got.command, got.args) == (["B=2", literal], "0", "/srv", ["sh"], ["migrate"])
    with pytest.raises(InvalidArgument, match="absolute path"):
        await run(swarm, process={"dir": "srv"})


async def test_an_operator_debugs_as_root(swarm, web):
    assert (await debug(swarm, process={"user": "0"})).spec.container.user == "0"


async def test_a_run_task_is_pinned_to_a_replicas_node_if_the_volume_has_no_home_node(swarm):
    await swarm.cluster.add_node("w1")
    await swarm.create("ben", "web", volume("data") + " replicated { replicas: 2 }")
    await swarm.cluster.put(changed(swarm.cluster.service("web"), shared_volumes=None))
    replica = await swarm.cluster.add_task("web", 1, "m1")
    assert (await run(swarm, volumes=True)).spec.placement.constraints == [f"node.id=={replica.node_id}"]
    assert not (await run(swarm)).spec.placement.constraints


@pytest.mark.parametrize(("user", "sees"), [("viewer", False), ("ben", False), ("ann", True)])
async def test_only_operators_of_the_stack_see_command_lines(swarm, user, sees):
    await swarm.create("", "bank", "", "bank")
    await turn(swarm, task := await run(swarm, "", "bank", process={"env": ["KEY=hunter2"]}), RUNNING)

    class Echo:
        async def ask(self, node_id, method, request, kind):
            return request.ps_arguments

    set_caller(current_rights(swarm.store.trial(), caller_of(Owner(user=user, serial="1"), "")))
    assert [word in str(shown(task)) for word in ("migrate", "hunter2")] == [sees, sees]
    calls = TaskCalls(swarm.store, Echo())
    assert ("comm=CMD" not in await calls.Top(TopRequest(task=task.id), None)) == sees
    with nullcontext() if sees else pytest.raises(PermissionDenied):
        await calls.Top(TopRequest(task=task.id, ps_arguments=["aux"]), None)
