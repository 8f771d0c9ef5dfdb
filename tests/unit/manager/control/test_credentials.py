"""Who reads the passwords of volumes and collectors, and whose registry login a service gets."""

import base64

import pytest

from flota.manager.access.redaction import shown
from flota.manager.operations.images.registry_logins import stack_login
from flota.manager.operations.services import services
from flota.rpc.errors import InvalidArgument
from flota.specs.access.ownership import STACK
from flota.stacks.records import as_config, pack, unpack
from flota.v1 import control_pb2 as api
from flota.v1 import stack_pb2
from flota.v1.objects_pb2 import Cluster, Node, Service, ServiceHistory, Task
from tests.unit.manager.control.users import BIND, act_as, copy, denied, log, spec, volume

SHARE = volume(
    "share",
    f"volume_labels {{ key: '{STACK}' value: 'shop' }} "
    "volume_driver { options { key: 'o' value: 'password=hunter2' } options { key: 'device' value: '//nas/a' } }",
)
COLLECTOR = log("loki", "loki-url", "https://shop:hunter2@logs.test/")
FIRST, SECOND = "a-login", "another-login"


def login(value):
    return f"task {{ container {{ registry_auth: '{value}' }} }}"


def revision_of(service_spec):
    content = pack(stack_pb2.StackRevision(stack="shop", revision=1, services=[service_spec]))
    return stack_pb2.StoredRevision(id="r1", stack="shop", number=1, content=content)


@pytest.mark.parametrize(
    ("text", "stack", "readers"),
    [
        (SHARE, "shop", [""]),
        (COLLECTOR, "shop", ["", "ann", "ben"]),
        (COLLECTOR, "bank", ["", "ann"]),
        (COLLECTOR + BIND, "shop", [""]),
    ],
)
async def test_only_those_who_may_set_a_password_read_it(swarm, text, stack, readers):
    made = spec("web", text, stack)
    stored = [
        Service(spec=made),
        Service(previous_spec=made),
        Service(schedule_status={"active_spec": made}),
        ServiceHistory(revisions=[{"spec": made}]),
        Task(spec=made.task, log_driver=made.task.log_driver, service_annotations=made.annotations),
    ]
    for user in ("viewer", "ben", "ann", ""):
        act_as(swarm, user)
        seen = [*map(shown, stored), unpack(shown(as_config(revision_of(made))).spec.data)]
        assert {"hunter2" in str(obj) for obj in seen} == {user in readers}, user


@pytest.mark.parametrize("user", ["ann", ""])
async def test_only_admins_read_the_passwords_of_nodes_and_of_the_swarm(swarm, user):
    driver = spec("web", COLLECTOR).task.log_driver
    share = {"options": {"o": "secret=hunter2"}}
    act_as(swarm, user)
    for stored in (
        Node(description={"volumes": [share]}),
        Cluster(recovery={"volumes": [{"volume": share}]}),
        Cluster(spec={"default_log_driver": driver}),
        Task(log_driver=driver),
    ):
        assert ("hunter2" in str(shown(stored))) == (not user)


async def test_an_operator_writes_back_a_service_with_its_passwords(swarm):
    control = swarm.cluster.control
    before = await swarm.create("", "web", SHARE + COLLECTOR, "shop")
    act_as(swarm, "ben")
    read = (await control.GetService(api.GetServiceRequest(service_id="web"), None)).service
    read.spec.replicated.replicas = 3
    answer = await control.UpdateService(
        api.UpdateServiceRequest(service_id="web", version=read.meta.version, spec=read.spec), None
    )
    assert "hunter2" not in str(answer)
    assert swarm.cluster.service("web").spec.task == before.spec.task
    act_as(swarm, "")
    read.spec.annotations.name = "copy"
    with pytest.raises(InvalidArgument, match="option o of volume share is new or has changed: write its password"):
        await control.CreateService(api.CreateServiceRequest(spec=read.spec), None)


@pytest.mark.parametrize(
    ("user", "password", "refusal"),
    [("ben", "(hidden)", "can read the collector's password"), ("ben", "own", None), ("", "(hidden)", None)],
)
async def test_removing_host_access_reveals_no_password_to_an_operator(swarm, user, password, refusal):
    await swarm.create("", "web", BIND + COLLECTOR, "shop")
    asked = spec("web", COLLECTOR.replace("hunter2", password), "shop")
    act_as(swarm, user)
    request = stack_pb2.PlanStackRequest(name="shop", input={"spec": {"services": [asked]}})
    plan = str(await swarm.cluster.control.PlanStack(request, None))
    assert ("refuse" in plan) == bool(refusal)
    assert not refusal or "hunter2" not in plan
    with denied(refusal):
        await swarm.do(user, services.update_service, "web", asked)
    assert ("hunter2" in str(shown(swarm.cluster.service("web")))) == (not user)


@pytest.mark.parametrize(
    ("text", "stack", "refusal"),
    [
        (COLLECTOR, "shop", None),
        (COLLECTOR, "bank", "can read the collector's password"),
        (COLLECTOR + BIND, "shop", "can read the collector's password"),
        (COLLECTOR.replace("hunter2", "other"), "shop", "can read the collector's password"),
    ],
)
async def test_removing_host_access_keeps_a_password_that_the_operator_reads_elsewhere(swarm, text, stack, refusal):
    await swarm.create("", "other", text, stack)
    await swarm.create("", "web", BIND + COLLECTOR, "shop")
    asked = spec("web", COLLECTOR.replace("hunter2", "(hidden)"), "shop")
    with denied(refusal):
        await swarm.do("ben", services.update_service, "web", asked)
    assert "hunter2" in str(swarm.cluster.service("web").spec)


@pytest.mark.parametrize("text", ["", SHARE, SHARE.replace("hunter2", "guess")])
async def test_a_plan_shows_an_operator_no_password(swarm, text):
    await swarm.create("", "web", SHARE, "shop")
    act_as(swarm, "ben")
    asked = spec("web", text, "shop")
    request = stack_pb2.PlanStackRequest(name="shop", input={"spec": {"services": [asked]}})
    plan = str((await swarm.cluster.control.PlanStack(request, None)).plan)
    assert "hunter2" not in plan
    assert ("password=(hidden)" in plan) == (not text)


@pytest.mark.parametrize(("user", "text", "wanted"), [("ben", BIND, FIRST), ("ben", "", SECOND), ("", BIND, SECOND)])
async def test_a_service_with_host_access_keeps_its_login_through_an_operators_update(swarm, user, text, wanted):
    stored = await swarm.create("", "web", text + login(FIRST), "shop")
    act_as(swarm, user)
    asked = copy(stored.spec)
    asked.task.container.registry_auth = SECOND
    request = api.UpdateServiceRequest(service_id="web", version=swarm.cluster.service("web").meta.version, spec=asked)
    answer = await swarm.cluster.control.UpdateService(request, None)
    assert swarm.cluster.service("web").spec.task.container.registry_auth == wanted
    assert ("keeps its registry login" in str(answer.warnings)) == (wanted == FIRST)


async def test_a_new_login_does_not_let_an_operator_change_a_service_with_host_access(swarm):
    await swarm.create("", "web", BIND + login(FIRST), "shop")
    with denied("so a change of image"):
        await swarm.update("ben", "web", login(SECOND) + "task { container { image: 'example.com/app:2' } }")


@pytest.mark.parametrize(
    ("user", "lender", "stack", "image", "wanted"),
    [
        ("ben", "", "shop", "example.com/new", FIRST),
        ("ben", "", "shop", "other.example.com/new", ""),
        ("ann", "", "bank", "example.com/new", ""),
        ("ben", BIND, "shop", "example.com/new", ""),
        ("", BIND, "shop", "example.com/new", FIRST),
    ],
)
async def test_a_new_service_gets_only_a_login_that_its_author_could_use(swarm, user, lender, stack, image, wanted):
    await swarm.create("", "web", lender + login(FIRST), "shop")
    new = spec("new", f"task {{ container {{ image: '{image}' }} }}", stack)
    assert stack_login(swarm.store.trial(), act_as(swarm, user), new) == wanted


@pytest.mark.parametrize(
    ("sent", "replaces"),
    [
        ("{}", False),
        ("null", False),
        ('{"serveraddress": "example.com", "username": "", "password": null}', False),
        ('{"Username": "ann", "Password": "secret"}', True),
    ],
)
async def test_only_credentials_replace_a_stored_login(swarm, sent, replaces):
    header = base64.b64encode(sent.encode()).decode()
    await swarm.create("", "web", login(FIRST), "shop")
    await swarm.update("", "web", login(header))
    assert swarm.cluster.service("web").spec.task.container.registry_auth == (header if replaces else FIRST)
