"""The quota of the user `previews`: 2 CPUs and 1 GiB for the stacks pr-*."""

import asyncio

import pytest
from google.protobuf import text_format

from flota.manager.access.owners import caller_of
from flota.manager.access.users import Users
from flota.manager.control.one_offs import create_debug_task, create_run_task
from flota.manager.control.services import create_as_requested, update_as_requested
from flota.manager.controllers.stacks import lock
from flota.manager.controllers.stacks.admission import Submission
from flota.manager.controllers.stacks.runner import Runner
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.ids import new_id
from flota.stacks.compose.loading import Source, load
from flota.stacks.translation.stack import translate
from flota.v1 import control_pb2 as api
from flota.v1.stack_pb2 import DeployInput, RunOptions
from flota.v1.types_pb2 import TaskState
from flota.v1.users_pb2 import GetCallerRequest, ListUsersRequest, Owner, UpdateUserRequest, User, UserRole
from tests.unit.manager.control.users import OPERATOR, act_as, copy, spec

CPU = 10**9


@pytest.fixture(autouse=True)
async def previews(swarm):
    cluster = copy(swarm.store.cluster)
    cluster.users["previews"].CopyFrom(User(name="previews", role=OPERATOR, serial="1", stacks=["pr-*"]))
    await swarm.cluster.put(cluster)
    await set_user(swarm, quota={"nano_cpus": 2 * CPU, "memory_bytes": 1 << 30})


async def set_user(swarm, **fields):
    return (await Users(swarm.store).UpdateUser(UpdateUserRequest(name="previews", **fields), None)).user


def reserving(cpus, more=""):
    return f"task {{ resources {{ reservations {{ nano_cpus: {int(cpus * CPU)} }} }} }} {more}"


def replicas(count):
    return f"replicated {{ replicas: {count} }}"


async def create(swarm, text, stack="pr-1", user="previews"):
    return await swarm.do(user, create_as_requested, api.CreateServiceRequest(), spec(f"{stack}_web", text, stack))


async def update(swarm, text="", user="previews", **fields):
    service = swarm.cluster.service("pr-1_web")
    changed = text_format.Merge(text, copy(service.spec))
    request = api.UpdateServiceRequest(service_id=service.id, spec=changed, version=service.meta.version, **fields)
    await swarm.do(user, update_as_requested, request)


async def accept(swarm, stack, revision=0, **cpus):
    """Return the id of an accepted run that deploys services with these reservations, or goes back to a revision."""
    given = DeployInput(revision=revision)
    if cpus:
        reserved = {name: {"resources": {"reservations": {"cpus": str(amount)}}} for name, amount in cpus.items()}
        text = str({"services": {name: {"image": "app", "deploy": deploy} for name, deploy in reserved.items()}})
        made = translate(load([Source("compose.yml", text)], "/none", {}, name=stack), stack).to_message()
        given = DeployInput(spec=made, resolve_image="never", prune=True)
    followers = lock.Followers(swarm.store, swarm.cluster.clock)
    with swarm.operations.begin(caller_of(Owner(user="previews", serial="1"))) as op:
        submission = Submission(swarm.store, op, followers, "ApplyStack", stack, op.new_id(), RunOptions(detach=True))
        await submission.deploy(given, "test")
    return submission.run_id


async def deploy(swarm, stack, revision=0, **cpus):
    id = await accept(swarm, stack, revision, **cpus)
    await Runner(swarm.operations, id).run()
    assert not swarm.store.stack_runs.get(id).failure


async def used_cpus(swarm):
    return (await Users(swarm.store).ListUsers(ListUsersRequest(), None)).reserved["previews"].nano_cpus / CPU


def over(amount):
    return pytest.raises(FailedPrecondition, match=f"would reserve {amount} CPUs, and the quota is 2:")


@pytest.mark.parametrize(
    ("mode", "tasks"),
    [
        (replicas(3), 3),
        (replicas(3) + " stopped: true", 0),
        ("autoscale { max_replicas: 4 target_cpu: 50 }", 4),
        ("global {}", 2),
        ("global {} task { placement { constraints: 'node.role==worker' } }", 1),
        ("global_job {}", 2),
        ("replicated_job { max_concurrent: 3 total_completions: 100 }", 3),
    ],
)
async def test_a_service_counts_with_the_most_tasks_that_it_may_have(swarm, mode, tasks):
    await swarm.cluster.add_node("w1")
    await create(swarm, reserving(8), "production", user="")
    await create(swarm, reserving(0.5, mode))
    assert await used_cpus(swarm) == tasks / 2
    with over(f"{2.5 + tasks / 2:g}"):
        await create(swarm, reserving(2.5), "pr-2")


async def test_memory_has_its_own_cap(swarm):
    await create(swarm, f"task {{ resources {{ reservations {{ memory_bytes: {1 << 30} }} }} }}")
    with pytest.raises(FailedPrecondition, match="would reserve 2GiB memory, and the quota is 1GiB"):
        await update(swarm, replicas(2))
    await set_user(swarm, quota={"memory_bytes": 0})
    await update(swarm, replicas(2))
    with over(4):
        await update(swarm, reserving(2))


async def test_above_the_cap_only_a_raise_is_refused(swarm):
    await create(swarm, reserving(1, replicas(2)))
    await update(swarm, replicas(5), user="")
    with over(6):
        await update(swarm, replicas(6))
    await update(swarm, "task { container { image: 'app:2' } }")
    await update(swarm, replicas(3))
    await update(swarm, rollback=api.UpdateServiceRequest.ROLLBACK_PREVIOUS, rollback_to=3)
    act_as(swarm, "previews")
    assert (await Users(swarm.store).GetCaller(GetCallerRequest(), None)).reserved.nano_cpus == 5 * CPU


async def test_a_one_off_task_counts_until_it_ends_and_a_debug_task_never(swarm):
    await create(swarm, reserving(1))
    await swarm.cluster.add_task("pr-1_web", 1, "m1")
    request = api.CreateRunTaskRequest(service_id="pr-1_web", command=["true"])
    task = copy(await swarm.do("previews", create_run_task, request, new_id()))
    with over(3):
        await swarm.do("previews", create_run_task, request, new_id())
    await swarm.do("previews", create_debug_task, api.CreateDebugTaskRequest(task="pr-1_web", image="tools"), new_id())
    task = copy(swarm.store.tasks.get(task.id))
    task.status.state = TaskState.TASK_STATE_COMPLETE
    await swarm.cluster.put(task)
    await swarm.do("previews", create_run_task, request, new_id())


async def test_a_deploy_is_judged_as_a_whole_and_its_rollback_passes(swarm):
    await deploy(swarm, "pr-1", api=0.5, web=1.5)
    with over(2.5):
        await deploy(swarm, "pr-1", api=0.25, web=2.25)
    assert await used_cpus(swarm) == 2
    await deploy(swarm, "pr-1", api=1.5, web=0.5)
    await deploy(swarm, "pr-1", worker=1)
    await deploy(swarm, "pr-2", web=1)
    await deploy(swarm, "pr-1", revision=1)
    assert await used_cpus(swarm) == 3


async def test_deploys_at_the_same_time_hold_their_room_before_they_create_a_service(swarm):
    results = await asyncio.gather(*(accept(swarm, f"pr-{one}", web=1) for one in range(4)), return_exceptions=True)
    assert sorted(type(result).__name__ for result in results) == ["FailedPrecondition"] * 2 + ["str"] * 2
    with over(3):
        await create(swarm, reserving(1), "pr-9")


async def test_only_an_operator_has_a_quota(swarm):
    with pytest.raises(InvalidArgument, match="a positive amount"):
        await set_user(swarm, quota={"nano_cpus": -1})
    assert not (await set_user(swarm, role=UserRole.USER_ROLE_ADMIN)).HasField("quota")
    with pytest.raises(InvalidArgument, match="a quota is for operators"):
        await set_user(swarm, quota={"nano_cpus": CPU})
