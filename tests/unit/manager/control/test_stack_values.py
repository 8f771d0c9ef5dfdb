"""A stack's variables, configs, logs and default network stay with the users who may change it."""

import asyncio

import pytest

from flota.manager.access.redaction import shown
from flota.manager.logbroker.selection import limit_to_stacks
from flota.manager.nodecalls.task_lookup import running_task
from flota.manager.operations.networks import networks
from flota.manager.operations.services import services
from flota.rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, PermissionDenied
from flota.specs.access.ownership import STACK
from flota.specs.errors import SpecError
from flota.specs.rules.git_sync import check_follow
from flota.stacks.records import as_config, pack, unpack
from flota.stacks.translation.exporting import export
from flota.v1 import control_pb2 as api
from flota.v1 import stack_pb2
from flota.v1.backups_pb2 import BackupStatus
from flota.v1.following_pb2 import FollowedStack, FollowSpec
from flota.v1.logs_pb2 import LogSelector
from flota.v1.objects_pb2 import Config, Task
from flota.v1.problems_pb2 import Problem
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec
from flota.v1.store_pb2 import SwarmEvent
from flota.worker.logs.retention import Origin
from tests.unit.manager.control.users import act_as, copy, denied, named, spec

VARIABLES = "task { container { env: ['MODE=hunter2', 'UNSET'] pre_stop { command: 'true' env: 'MODE=hunter3' } } }"
ON_FLOTA = "task { networks { target: 'flota' } }"


async def read_as(swarm, user, name):
    act_as(swarm, user)
    return (await swarm.cluster.control.GetService(api.GetServiceRequest(service_id=name), None)).service


@pytest.mark.parametrize(("stack", "readers"), [("shop", ["", "ann", "ben"]), ("bank", ["", "ann"]), ("", ["", "ann"])])
async def test_only_those_who_may_change_a_stack_read_its_values(swarm, stack, readers):
    service = await swarm.create("", "web", VARIABLES, stack)
    content = pack(stack_pb2.StackRevision(stack=stack, services=[service.spec]))
    revision = stack_pb2.StoredRevision(stack=stack, number=1, content=content)
    stored = [
        service,
        Task(spec=service.spec.task, service_annotations=service.spec.annotations),
        Config(spec=ConfigSpec(annotations=named("page", stack), data=b"hunter2")),
        FollowedStack(name=stack, spec={"variables": {"MODE": "hunter2"}}),
    ]
    for user in ("viewer", "ben", "ann", ""):
        act_as(swarm, user)
        seen = [*map(shown, stored), unpack(shown(revision).content)]
        assert {"hunter" in str(obj) for obj in seen} == {user in readers}, user


async def test_a_viewer_reads_the_names_of_variables_and_the_rest_of_a_revision(swarm):
    content = pack(stack_pb2.StackRevision(summary="1 created", services=[spec("web", VARIABLES, "shop")]))
    act_as(swarm, "viewer")
    revision = unpack(shown(as_config(stack_pb2.StoredRevision(stack="shop", number=1, content=content))).spec.data)
    assert revision.summary == "1 created"
    assert revision.services[0].task.container.env == ["MODE=(hidden)", "UNSET"]


async def test_a_hidden_variable_keeps_its_value_when_it_is_written_back(swarm):
    before = await swarm.create("", "web", VARIABLES, "shop")
    read = (await read_as(swarm, "viewer", "web")).spec
    act_as(swarm, "")
    request = stack_pb2.PlanStackRequest(name="shop", input={"spec": {"services": [copy(read)]}})
    assert "MODE" not in str(await swarm.cluster.control.PlanStack(request, None))
    read.replicated.replicas = 3
    assert (await swarm.do("ben", services.update_service, "web", read)).spec.task == before.spec.task
    read.task.container.env[0] = "MODE=new"
    assert (await swarm.do("ben", services.update_service, "web", read)).spec.task.container.env[0] == "MODE=new"


async def test_a_hidden_value_without_a_stored_one_is_refused(swarm):
    await swarm.create("", "web", VARIABLES, "shop")
    read = (await read_as(swarm, "viewer", "web")).spec
    read.annotations.name = "copy"
    with pytest.raises(InvalidArgument, match="variable MODE is hidden: write its value"):
        await swarm.do("", services.create_service, read)
    with pytest.raises(InvalidArgument, match="variable OTHER is hidden"):
        await swarm.update("", "web", "task { container { env: 'OTHER=(hidden)' } }")
    act_as(swarm, "")
    request = api.CreateConfigRequest(spec=ConfigSpec(annotations=named("page"), data=b"(hidden)"))
    with pytest.raises(InvalidArgument, match="the content of config page is hidden"):
        await swarm.cluster.control.CreateConfig(request, None)
    with pytest.raises(SpecError, match="variable MODE is hidden"):
        check_follow(FollowSpec(url="https://git.test/shop", branch="main", variables={"MODE": "(hidden)"}))


@pytest.mark.parametrize(("user", "entry"), [("viewer", {"external": True}), ("ben", {"content": "hunter2"})])
async def test_an_export_names_a_hidden_config_as_external(swarm, user, entry):
    request = api.CreateConfigRequest(spec=ConfigSpec(annotations=named("shop_page", "shop"), data=b"hunter2"))
    config = (await swarm.cluster.control.CreateConfig(request, None)).config
    await swarm.create("", "shop_web", "task { container { configs { config_name: 'shop_page' } } }", "shop")
    service = await read_as(swarm, user, "shop_web")
    made = export("shop", [service.spec], {one.id: one for one in swarm.store.networks}, {"shop_page": shown(config)})
    (exported,) = made.tree["configs"].values()
    assert entry.items() <= exported.items()


@pytest.mark.parametrize(("user", "variables"), [("viewer", VARIABLES), ("viewer", ""), ("ben", VARIABLES)])
async def test_an_export_says_that_it_lacks_values(swarm, user, variables):
    await swarm.create("", "shop_web", variables, "shop")
    service = await read_as(swarm, user, "shop_web")
    made = export("shop", [service.spec], {one.id: one for one in swarm.store.networks}, {})
    assert ("values of variables are hidden" in str(made.warnings)) == (user == "viewer" and bool(variables))


@pytest.mark.parametrize(("user", "refusal"), [("viewer", "role operator"), ("ben", "not the stack"), ("ann", None)])
async def test_a_plan_needs_the_right_to_change_the_stack(swarm, user, refusal):
    await swarm.create("", "web", VARIABLES, "bank")
    act_as(swarm, user)
    request = stack_pb2.PlanStackRequest(name="bank", input={"spec": {"services": [spec("web", "", "bank")]}})
    with denied(refusal):
        assert "hunter2" in str(await swarm.cluster.control.PlanStack(request, None))


@pytest.mark.parametrize(("stack", "readers"), [("shop", ["viewer", "ann", "ben"]), ("bank", ["viewer", "ann"])])
async def test_a_user_with_stacks_reads_only_their_logs(swarm, stack, readers):
    service = await swarm.create("", "web", "", stack)
    await swarm.cluster.put(Task(id="t1", service_id=service.id))
    await swarm.cluster.put(Task(id="t2", service_id="removed", service_annotations=service.spec.annotations))
    followed = FollowedStack(name=stack, status={"build_output": ["a line"]})
    for user in ("viewer", "ann", "ben"):
        caller = act_as(swarm, user)
        for ids in ({"service_ids": [service.id]}, {"task_ids": ["t1"]}, {"task_ids": ["t2"]}):
            with denied(None if user in readers else "may read only the logs of shop: the service web is of the stack"):
                limit_to_stacks(LogSelector(**ids), caller, swarm.store)
        for name in ({"service_name": "old"}, {"stack": stack}, {"task_name": "old.1"}):
            selector = LogSelector(only_stacks=["bank"], **name)
            limit_to_stacks(selector, caller, swarm.store)
            assert Origin("t3", "s3", "old", stack, 1).is_named_by(selector) == (user in readers)
        assert bool(shown(followed).status.build_output) == (user in readers)


def networks_of(swarm, name):
    attachments = swarm.cluster.service(name).spec.task.networks
    return [swarm.store.networks.get(one.target).spec.annotations.name for one in attachments]


async def test_a_new_service_of_a_user_with_stacks_joins_the_network_of_its_stack(swarm):
    await asyncio.gather(swarm.create("ben", "web"), swarm.create("ben", "db"), swarm.create("cy", "blog_web"))
    await swarm.create("ann", "other", "", "shop")
    found = [networks_of(swarm, name) for name in ("web", "db", "blog_web", "other")]
    assert found == [["shop_default"], ["shop_default"], ["blog_default"], ["flota"]]
    assert swarm.store.networks.by_name("shop_default").spec.annotations.labels == {STACK: "shop"}
    await swarm.do("ben", services.update_service, "web", spec("web"))
    assert networks_of(swarm, "web") == ["shop_default"]


async def test_a_service_that_an_admin_has_attached_stays_on_the_default_network(swarm):
    with pytest.raises(PermissionDenied, match=r"the network flota is of no stack .*names no network"):
        await swarm.create("ben", "web", ON_FLOTA)
    await swarm.create("", "web", ON_FLOTA, "shop")
    for text in (ON_FLOTA + VARIABLES, ""):
        await swarm.do("ben", services.update_service, "web", spec("web", text))
        assert networks_of(swarm, "web") == ["flota"]
    assert swarm.store.networks.by_name("shop_default") is None


async def test_a_foreign_network_does_not_pass_for_the_stacks_own(swarm):
    await swarm.do("", networks.create_network, NetworkSpec(annotations=named("shop_default")))
    with pytest.raises(AlreadyExists, match="shop_default"):
        await swarm.create("ben", "web")


COMMANDS = """
annotations { labels { key: 'login' value: 'hunter1' } }
task { container {
    command: 'hunter2' args: ['--requirepass', 'hunter3'] healthcheck { test: ['CMD', 'ping', 'hunter4'] }
    post_start { command: 'hunter5' } labels { key: 'login' value: 'hunter6' }
} }
release { command: 'hunter7' }
"""


@pytest.mark.parametrize(("user", "read"), [("ann", "1234567"), ("viewer", "16"), ("ben", "")])
async def test_commands_stay_with_a_stacks_operators_and_labels_also_with_viewers(swarm, user, read):
    await swarm.create("", "db", COMMANDS, "bank")
    seen = await read_as(swarm, user, "db")
    assert "".join(digit for digit in "1234567" if f"hunter{digit}" in str(seen)) == read
    assert seen.spec.annotations.labels[STACK] == "bank"
    guess = api.ListServicesRequest(filters={"labels": {"login": "hunter1"}})
    assert len((await swarm.cluster.control.ListServices(guess, None)).services) == ("1" in read)


async def test_hidden_commands_and_labels_are_never_written_back(swarm):
    before = await swarm.create("", "db", COMMANDS, "bank")
    read = (await read_as(swarm, "ben", "db")).spec
    read.replicated.replicas = 3
    after = (await swarm.do("ann", services.update_service, "db", copy(read))).spec
    assert (after.task, after.annotations, after.release) == (
        before.spec.task,
        before.spec.annotations,
        before.spec.release,
    )
    read.task.container.args.append("--verbose")
    with pytest.raises(InvalidArgument, match="the command is hidden"):
        await swarm.do("ann", services.update_service, "db", copy(read))
    read.task.container.args[:] = ["new"]
    read.annotations.labels["other"] = "(hidden)"
    with pytest.raises(InvalidArgument, match="label other is hidden"):
        await swarm.do("ann", services.update_service, "db", copy(read))
    del read.annotations.labels["other"]
    assert (await swarm.do("ann", services.update_service, "db", read)).spec.task.container.args == ["new"]


HASH = "$apr1$hunter12$hunterhunterhunterhunt"
ROUTE = f"""routes {{
    host: 'bank.lan' port: 80 users: 'eve:{HASH}'
    request_headers {{ key: 'Authorization' value: 'hunter2' }} request_headers {{ key: 'Cookie' value: '' }}
}}"""


async def test_a_routes_password_hashes_and_request_headers_are_hidden_and_never_written_back(swarm):
    before = await swarm.create("", "db", ROUTE, "bank")
    assert (await read_as(swarm, "ann", "db")).spec.routes == before.spec.routes
    for user in ("viewer", "ben"):
        read = (await read_as(swarm, user, "db")).spec
        assert read.routes[0].users == ["eve:(hidden)"]
        assert read.routes[0].request_headers == {"Authorization": "(hidden)", "Cookie": ""}
    with pytest.raises(InvalidArgument, match="invalid user 'eve'"):
        await swarm.do("ann", services.update_service, "db", copy(read))
    read.routes[0].users[:] = [f"eve:{HASH}"]
    assert (await swarm.do("ann", services.update_service, "db", copy(read))).spec.routes == before.spec.routes
    read.routes[0].host = "other.lan"
    with pytest.raises(InvalidArgument, match="header Authorization is hidden"):
        await swarm.do("ann", services.update_service, "db", read)


@pytest.mark.parametrize(("stack", "readers"), [("shop", ["ben", "viewer"]), ("bank", ["viewer"]), ("", ["viewer"])])
async def test_the_output_in_errors_is_read_like_a_log(swarm, stack, readers):
    service = await swarm.create("", "web", "", stack)
    error = "unhealthy: the health check failed, at last: exit code 1: two lines\nhunter2"
    stored = [
        Task(status={"error": error}, service_annotations=service.spec.annotations),
        Problem(stack=stack, text=error),
        SwarmEvent(attributes={"service": "web", "error": "the command ended with status 1: hunter2"}),
        Rollout(id=service.id, message=error),
        BackupStatus(service="web", restore_test={"error": "the service ended; its last output: hunter2"}),
        stack_pb2.GetStackResponse(release={"members": [{"id": service.id}], "reason": error}),
        as_config(stack_pb2.StoredRevision(stack=stack, number=1, outcome=error)),
    ]
    for user in ("ben", "viewer"):
        act_as(swarm, user)
        seen = [shown(one, swarm.cluster.store) for one in stored]
        assert {"hunter2" in str(one) for one in seen} == {user in readers}, user
        assert seen[1].text.startswith("unhealthy: the health check failed, at last: exit code 1: ")


@pytest.mark.parametrize(("user", "is_shown"), [("ann", True), ("viewer", True), ("ben", False)])
async def test_the_refusal_to_enter_a_failed_task_quotes_its_output_like_a_log(swarm, user, is_shown):
    status = {"state": "TASK_STATE_FAILED", "error": "hook 1 of post_start failed: exit code 1: hunter2"}
    task = Task(id="failed", service_annotations={"name": "db", "labels": {STACK: "bank"}}, status=status)
    await swarm.store.update(lambda tx: tx.create(task))
    act_as(swarm, user)
    with pytest.raises(FailedPrecondition, match="post_start failed") as refused:
        running_task(swarm.store, "failed")
    assert ("hunter2" in str(refused.value)) == is_shown
