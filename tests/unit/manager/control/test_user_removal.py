"""What `user rm` reports about tasks."""

from flota.manager.access.users import Users
from flota.specs.access.delegations import removal_effects
from flota.v1 import control_pb2 as api
from flota.v1.users_pb2 import RemoveUserRequest
from tests.unit.manager.control.users import act_as


async def test_removing_a_user_lists_the_detached_tasks_that_keep_running(swarm):
    await swarm.create("", "web", "", "shop")
    tasks = {}
    for user, detach in (("ben", True), ("ben", False), ("ann", True)):
        act_as(swarm, user)
        request = api.CreateRunTaskRequest(service_id="web", command=["sleep", "9"], detach=detach)
        tasks[user, detach] = (await swarm.cluster.control.CreateRunTask(request, None)).task
    act_as(swarm, "")
    removal = await Users(swarm.store).RemoveUser(RemoveUserRequest(name="ben"), None)
    name = f"web.run-1.{tasks['ben', True].id}"
    assert list(removal_effects("ben", removal)) == [
        f"task {name}, which ben started, keeps running; to stop it: flota task kill {name}"
    ]
