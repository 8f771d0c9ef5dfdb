"""Every waiting command under seven conditions, with three nodes and three replicas.

The commands make their changes through the real operations, and wait by the rules that the clients use. The `docker`
rows read what Docker's client reads: the update's status and the tasks.
"""

import asyncio
import copy
import json

import pytest

from flota.manager.access.owners import caller_of
from flota.manager.clocks import time_slicing
from flota.manager.clocks.clock import seconds
from flota.manager.controllers.stacks import lock, release
from flota.manager.controllers.stacks.admission import Submission
from flota.manager.operations.admission.proposal import Origin
from flota.manager.operations.networks import networks
from flota.manager.operations.services import services
from flota.specs.rollout import slots, updates
from flota.specs.rollout.drains import drain_of
from flota.specs.services.convergence import Convergence
from flota.specs.services.stability import Stability, Stuck
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.stack_pb2 import DeployInput, RunOptions
from flota.v1.types_pb2 import NodeAvailability, TaskState, UpdateStatus
from flota.v1.users_pb2 import Owner
from tests.simulation.orchestration.default_stack import NAME, POLL, TIMEOUT, Result, deploy, follow, running, stack
from tests.simulation.orchestration.followed import Followed, followed
from tests.simulation.scenes import on_virtual_time

# Expected results. ok: succeeds. warns: succeeds and reports skipped work. fails: fails with a cause. waits: reports
# the blocker and times out. A dash means that the condition does not apply to the command.
TABLE = """
command                down   paused drained no_place crash  exit_0 leader
create                 ok     ok     ok      waits    fails  ok     ok
create_job             ok     ok     ok      waits    fails  ok     ok
create_global          warns  warns  ok      warns    fails  ok     ok
create_global_job      warns  warns  ok      fails    fails  ok     ok
update                 warns  ok     ok      warns    fails  fails  ok
update_global          warns  warns  ok      waits    fails  fails  ok
scale_up               ok     ok     ok      waits    fails  ok     ok
scale_down             warns  ok     ok      ok       ok     ok     ok
rollback               warns  ok     ok      warns    fails  fails  ok
restart                warns  ok     ok      warns    fails  fails  ok
restart_global         warns  warns  ok      -        fails  fails  ok
stop                   warns  ok     ok      ok       ok     ok     ok
start                  ok     ok     ok      waits    fails  ok     ok
deploy_first           ok     ok     ok      waits    fails  ok     ok
deploy_changed         warns  ok     ok      warns    fails  fails  ok
deploy_global_changed  warns  warns  ok      waits    fails  fails  ok
deploy_unchanged       ok     ok     ok      waits    ok     ok     ok
stack_rollback         warns  ok     ok      warns    fails  fails  ok
stack_rm               ok     ok     ok      ok       ok     ok     ok
drain                  warns  ok     ok      waits    fails  fails  ok
docker_update          ok     ok     ok      ok       fails  fails  ok
docker_update_global   ok     ok     ok      -        fails  fails  ok
docker_scale           ok     ok     ok      waits    waits  waits  ok
docker_stack_deploy    ok     ok     ok      ok       fails  fails  ok
docker_stack_rm        ok     ok     ok      ok       ok     ok     ok
docker_job             ok     ok     ok      waits    waits  ok     ok
"""
_HEAD, *_ROWS = (line.split() for line in TABLE.strip().splitlines())
# A drained node has no tasks left, so most commands meet only a smaller swarm. CI keeps these, and the global services.
_WITH_DRAINED_NODE = ("create", "update", "deploy_changed", "drain")


def _cell(command, condition, end):
    is_repetition = condition == "drained" and "global" not in command and command not in _WITH_DRAINED_NODE
    return pytest.param(command, condition, end, marks=[pytest.mark.soak] if is_repetition else [])


CELLS = [_cell(row[0], when, end) for row in _ROWS for when, end in zip(_HEAD[1:], row[1:], strict=True) if end != "-"]
_COMPLETE = TaskState.TASK_STATE_COMPLETE


class BreakableSwarm(Followed):
    """Tasks that are created after `broken_at` end at once in the state `ends_as`. A job takes two seconds."""

    broken_at, ends_as, job_seconds = float("inf"), TaskState.TASK_STATE_FAILED, 2

    def is_broken(self, task):
        return seconds(task.meta.created_at) >= self.broken_at

    def lifetime(self, task_id):
        task = self.store.tasks.get(task_id)
        lasts = 0.1 if self.is_broken(task) else self.job_seconds if task.desired_state == _COMPLETE else None
        return lasts and seconds(task.running_since) + lasts - self.clock.now()

    def end_of(self, task_id):
        return self.ends_as if self.is_broken(self.store.tasks.get(task_id)) else _COMPLETE


class Cell:
    """One command under one condition."""

    def __init__(self, world, command, condition):
        self.world, self.command, self.condition = world, command, condition
        self.node_id = list(world.agents)[-1]
        self.is_global = "global" in command

    def file(self, version, *, fits=False):
        deploy = {"restart_policy": {"condition": "on-failure"}}
        if self.is_global:
            deploy["mode"] = "global-job" if "job" in self.command else "global"
        else:
            deploy |= {"mode": "replicated-job" if "job" in self.command else "replicated", "replicas": 3}
        if self.command == "drain":
            deploy["update_config"] = {"order": "start-first"}
        if self.condition == "no_place" and "job" in self.command:
            deploy["placement"] = {"constraints": ["node.id==none"]}
        elif self.condition == "no_place" and not fits:
            limit = {"constraints": ["node.id==none"]} if self.is_global else {"max_replicas_per_node": 1}
            deploy |= {"placement": limit} | ({} if self.is_global else {"replicas": 4})
        return json.dumps({"services": {"web": {"image": f"app:{version}", "deploy": deploy}}})

    async def prepare(self):
        world = self.world
        if not self.command.startswith(("create", "deploy_first", "docker_job")):
            for version in (1, 2) if "rollback" in self.command else (1,):
                spec = world.servers.stack_of(self.file(version, fits=self.is_global))
                await world.submit("ApplyStack", DeployInput(spec=spec), detach=True)
                await asyncio.sleep(25)
        if self.command == "start":
            await self.change(lambda spec: setattr(spec, "stopped", True))
        if self.command == "scale_down":
            # The scale-down removes the last slot.
            self.node_id = max(world.up(world.service(NAME).id), key=lambda task: task.slot).node_id
        match self.condition:
            case "down":
                await world.kill(self.node_id)
            case "paused":
                await world.set_availability(self.node_id, NodeAvailability.NODE_AVAILABILITY_PAUSE)
            case "drained":
                await world.set_availability(self.node_id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
        await asyncio.sleep(10)
        if self.condition in ("crash", "exit_0"):
            world.broken_at = world.clock.now()
            world.ends_as = _COMPLETE if self.condition == "exit_0" else TaskState.TASK_STATE_FAILED

    async def change(self, apply, as_given=b""):
        spec = copy.deepcopy(self.world.service(NAME).spec)
        apply(spec)
        return await self.world.do(services.update_service, NAME, spec, None, Origin(as_given=as_given))

    def new_version(self, spec):
        spec.task.container.image = "app:3"
        if self.is_global and self.condition == "no_place":
            spec.task.placement.constraints.append("node.id==none")

    async def create(self):
        [spec] = self.world.servers.stack_of(self.file(1)).services
        del spec.task.networks[:]
        return await self.world.do(services.create_service, spec)

    async def run(self):
        world = self.world
        match self.command.removesuffix("_global"):
            case "create" | "create_job" | "create_global_job":
                return await self.wait(await self.create())
            case "update":
                return await self.wait(await self.change(self.new_version))
            case "scale_up" | "scale_down":
                replicas = 1 if self.command == "scale_down" else world.service(NAME).spec.replicated.replicas + 1
                return await self.wait(await self.change(lambda spec: setattr(spec.replicated, "replicas", replicas)))
            case "rollback":
                return await self.wait(await world.do(services.roll_back_service, NAME), rollback_wanted=True)
            case "restart":
                return await self.wait(await self.change(lambda spec: setattr(spec.task, "force_update", 1)))
            case "stop" | "start":
                return await self.wait(await self.change(lambda spec: setattr(spec, "stopped", self.command == "stop")))
            case "deploy_first" | "deploy_unchanged":
                return await deploy(world, self.file(1))
            case "deploy_changed" | "deploy_global_changed":
                return await deploy(world, self.file(3))
            case "stack_rollback":
                await world.submit("RollbackStack", DeployInput(revision=1), stall_timeout={"seconds": TIMEOUT})
                return await follow(world)
            case "stack_rm":
                return await self.remove_stack()
            case "drain":
                return await self.drain()
        return await self.run_docker()

    async def wait(self, service, *, rollback_wanted=False):
        world, result = self.world, Result()
        convergence = Convergence(service, old_update=updates.update_mark(service), rollback_wanted=rollback_wanted)
        convergence.nodes = world.store.nodes
        stability, began = Stability({service.id: convergence}, world.clock.now(), TIMEOUT), world.clock.now()
        explained_after = None
        while True:
            convergence.service = world.service(NAME)
            convergence.stored = world.store.rollouts.get(service.id) or convergence.stored
            convergence.tasks = {task.id: task for task in world.tasks(service.id)}
            try:
                if stability.check(world.clock.now(), result):
                    return result.warn(*convergence.warnings())
            except Stuck as stuck:
                result.fail(str(stuck))
                break
            if result.said and explained_after is None:
                explained_after = world.clock.now() - began
            await asyncio.sleep(POLL)
        assert result.end == "fails" or explained_after <= 2
        return result

    async def remove_stack(self):
        world = self.world
        with world.operations.begin(caller_of(Owner())) as op:
            followers = lock.Followers(world.store, world.clock)
            await Submission(world.store, op, followers, "RemoveStack", "shop", op.new_id(), RunOptions()).remove()
        result = await follow(world)
        assert not world.store.networks.by("stack", "shop")
        return result

    async def drain(self):
        world = self.world
        await world.set_availability(self.node_id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
        if self.condition == "no_place":
            assert len(world.store.tasks.by("node", self.node_id)) == 1
        for _ in range(int(2 * TIMEOUT / POLL)):
            drain = drain_of(world.store.nodes.get(self.node_id), list(world.store.tasks))
            if drain.crash_loops:
                return Result("fails", [why for _, why in drain.left])
            if not drain.left:
                return Result().warn(*(task.id for task in drain.skipped))
            await asyncio.sleep(POLL)
        return Result("waits", [why for _, why in drain.left])

    async def run_docker(self):
        world = self.world
        match self.command:
            case "docker_stack_rm":
                await world.do(services.remove_service, NAME)
                await asyncio.sleep(5)
                await world.do(networks.remove_network, "shop_default")
                return Result()
            case "docker_job":
                job = await self.create()
                total = job.spec.replicated_job.total_completions
                return await self.until(
                    lambda: sum(one.status.state == _COMPLETE for one in world.tasks(job.id)) == total
                )
            case "docker_scale":
                service = await self.change(lambda spec: setattr(spec.replicated, "replicas", 4), b"{}")

                def is_stable():
                    tasks = world.up(service.id)
                    return len(tasks) == 4 and all(seconds(one.running_since) + 5 <= world.clock.now() for one in tasks)

                return await self.until(is_stable)
        await self.change(self.new_version, b"{}")
        await self.until(lambda: world.service(NAME).update_status.state > UpdateStatus.STATE_UPDATING)
        status = world.service(NAME).update_status
        return Result("ok" if status.state == UpdateStatus.STATE_COMPLETED else "fails", [status.message])

    async def until(self, condition):
        for _ in range(int(2 * TIMEOUT / POLL)):
            if condition():
                return Result()
            await asyncio.sleep(POLL)
        return Result("waits", [task.status.error or "ended" for task in self.world.store.tasks])


@pytest.mark.slow
@pytest.mark.parametrize(("command", "condition", "end"), CELLS)
@on_virtual_time
async def test_a_wait_ends_or_says_what_it_waits_for(command, condition, end):
    async with followed(kind=BreakableSwarm, nodes=3) as world:
        cell = Cell(world, command, condition)
        await cell.prepare()
        began, running = world.clock.now(), asyncio.ensure_future(cell.run())
        if condition == "leader":
            await asyncio.sleep(0.1)
            await world.change_leader()
        result = await running
        assert result.end == end, result.said
        assert world.clock.now() - began < 3 * TIMEOUT
        said = " ".join(result.said)
        if end == "warns" and condition in ("down", "paused") and command != "drain":
            assert f"node {world.store.nodes.get(cell.node_id).description.hostname}" in said
        if end != "ok" and condition == "no_place" and not command.startswith("docker"):
            assert "no suitable node" in said or "no available node" in said or "no node takes" in said
        if end == "fails" and condition == "crash":
            assert "fail" in said


@on_virtual_time
async def test_a_bad_version_gets_no_further_than_the_first_batch():
    async with followed(kind=BreakableSwarm) as world:
        await deploy(world, stack(web={"deploy": {"replicas": 10}}))
        good = world.lifetime
        world.lifetime = lambda id: (
            seconds(task.running_since) + 3 - world.clock.now()
            if (task := world.store.tasks.get(id)).spec.container.image == "app:bad"
            else good(id)
        )
        world.end_of = lambda id: TaskState.TASK_STATE_FAILED
        result = await deploy(world, stack(web={"image": "app:bad", "deploy": {"replicas": 10}}))
        assert (result.end, running(world, "web").count("app:1")) == ("fails", 9)


@on_virtual_time
async def test_a_slot_without_a_node_blocks_neither_other_slots_nor_dependents():
    def text(version):
        limit = {"replicas": 3, "placement": {"max_replicas_per_node": 1}}
        image = {"image": f"app:{version}"}
        return stack(cache=image | {"deploy": limit}, web=image | {"depends_on": ["cache"]})

    async with followed(kind=BreakableSwarm, nodes=3) as world:
        await deploy(world, text(1))
        await world.kill(list(world.agents)[-1])
        await asyncio.sleep(10)
        result = await deploy(world, text(2))
        assert (running(world, "cache"), running(world, "web")) == (["app:2"] * 2, ["app:2"])
        assert "skipped 1 of 3 slots" in " ".join(result.said)


JOB = {"deploy": {"mode": "replicated-job", "restart_policy": {"condition": "none"}}}
AFTER_JOB = {"depends_on": {"migrate": {"condition": "service_completed_successfully"}}}


@on_virtual_time
async def test_a_running_job_is_progress():
    async with followed(kind=BreakableSwarm) as world:
        world.job_seconds = 10 * TIMEOUT
        assert (await deploy(world, stack(migrate=JOB, web=AFTER_JOB))).end == "ok"


@on_virtual_time
async def test_a_failed_job_runs_again_with_the_next_deploy():
    async with followed(kind=BreakableSwarm) as world:
        world.broken_at = 0
        assert (await deploy(world, stack(migrate=JOB, web=AFTER_JOB))).end == "fails"
        world.broken_at = float("inf")
        assert (await deploy(world, stack(migrate=JOB, web=AFTER_JOB))).end == "ok"


@on_virtual_time
async def test_a_job_that_a_drain_has_stopped_for_good_runs_again_with_the_next_deploy():
    text = stack(migrate={"deploy": {"mode": "replicated-job", "restart_policy": {"condition": "none"}}})
    async with followed(kind=BreakableSwarm, nodes=2) as world:
        world.job_seconds = 1000
        await world.submit("ApplyStack", DeployInput(spec=world.servers.stack_of(text)))
        await asyncio.sleep(10)
        [task] = world.tasks(world.service("shop_migrate").id)
        await world.set_availability(task.node_id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
        await asyncio.sleep(590)
        assert (await follow(world)).end == "fails"
        world.job_seconds = 60
        assert (await deploy(world, text)).end == "ok"
        assert _COMPLETE in [one.status.state for one in world.tasks(task.service_id)]


@on_virtual_time
async def test_a_crash_loop_ends_the_wait_but_not_a_first_deploy():
    async with followed(kind=BreakableSwarm) as world:
        world.is_broken = lambda task: task.service_annotations.name == "shop_app" and task.restarts.attempts < 5
        after = {"depends_on": {"app": {"condition": "service_completed_successfully"}}}
        app = {"deploy": {"mode": "replicated-job"}}
        result = await deploy(world, stack(app=app, proxy=after, cache={}, worker={"depends_on": ["cache"]}))
        assert "shop_app.1 failed 3 times" in result.said[0]
        assert world.service("shop_worker") is not None
        assert world.service("shop_proxy") is None
        await world.until(lambda: release.newest_run(world.store, "shop").finished)
        assert (release.newest_run(world.store, "shop").failure, running(world, "proxy")) == ("", ["app:1"])


@on_virtual_time
async def test_the_leader_stores_the_result_of_each_change():
    async with followed(kind=BreakableSwarm) as world:
        good = {"deploy": {"update_config": {"failure_action": "rollback"}}}
        await deploy(world, stack(web=good))
        id = world.service("shop_web").id

        async def phase():
            await asyncio.sleep(30)
            return world.store.rollouts.get(id).phase

        assert await phase() == Rollout.PHASE_SUCCEEDED
        world.is_broken = lambda task: task.spec.container.image == "app:bad"
        await deploy(world, stack(web=good | {"image": "app:bad"}))
        assert await phase() == Rollout.PHASE_FAILED
        await deploy(world, stack(web=good))
        assert await phase() == Rollout.PHASE_SUCCEEDED
        await world.do(services.remove_service, id)
        await world.until(lambda: world.store.rollouts.get(id) is None)


@on_virtual_time
async def test_tasks_that_are_lost_repeatedly_are_replaced_with_a_backoff():
    async with followed(kind=BreakableSwarm) as world:
        await deploy(world, stack(web={}))
        world.broken_at, world.ends_as = 0, TaskState.TASK_STATE_SHUTDOWN
        await world.edit("task { force_update: 1 }", "shop_web")
        await asyncio.sleep(60)
        newest = max(world.tasks(world.service("shop_web").id), key=lambda task: task.meta.created_index)
        assert 3 < newest.restarts.early_losses < 15


@on_virtual_time
async def test_the_leader_evaluates_a_large_service_over_many_iterations_of_the_event_loop(monkeypatch):
    in_a_row, runs, judge = [], [], slots._judge

    def end_run():
        runs.append(len(in_a_row))
        in_a_row.clear()

    def counted(*args):
        if not in_a_row:
            asyncio.get_running_loop().call_soon(end_run)
        in_a_row.append(args)
        return judge(*args)

    monkeypatch.setattr(slots, "_judge", counted)
    monkeypatch.setattr(time_slicing, "_AT_ONCE", 5)
    async with followed(kind=BreakableSwarm) as world:
        assert (await deploy(world, stack(web={"deploy": {"replicas": 30}}))).end == "ok"
        assert world.store.rollouts.get(world.service(NAME).id).ready == 30
        # The recorder and the stack's wait may each take a turn in one iteration.
        assert 0 < max(runs) <= 10
