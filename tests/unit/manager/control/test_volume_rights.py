"""Which volumes an operator of a stack may create, mount and prune."""

from dataclasses import replace

import pytest

from flota.manager.access.permissions import known_stacks
from flota.manager.access.volume_rights import admit_volume
from flota.manager.clocks.clock import SystemClock
from flota.manager.operations.services import services
from flota.manager.volumes.commands.node_calls import VolumeCalls
from flota.rpc.auth.callers import LOCAL, Caller, set_caller
from flota.rpc.errors import InvalidArgument, PermissionDenied
from flota.specs.access.ownership import SHARED, STACK
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.local_pb2 import CreateVolumeRequest
from flota.v1.objects_pb2 import Service
from flota.v1.volumes_pb2 import CreateNodeVolumeRequest, ListNodeVolumesRequest, PruneNodeVolumesRequest
from flota.worker.volumes import calls
from flota.worker.volumes.store import Volumes
from tests.unit.manager.control.cluster import as_served
from tests.unit.manager.control.users import OPERATOR, copy, denied, spec, volume

SHOP_OPERATOR = Caller(Kind.CALLER_USER, user="ben", serial="1", user_role=OPERATOR, stacks=frozenset(["shop"]))


class Worker(calls.VolumeCalls):
    """A worker's volumes, which the manager calls without a network."""

    async def ask(self, node_id, method, request, response_type):
        return await getattr(self, method.rpartition("/")[2])(request, None)


@pytest.fixture
def worker(tmp_path) -> Worker:
    worker = Worker()
    worker.volumes = Volumes(tmp_path / "volumes")
    return worker


@pytest.mark.parametrize(
    ("fields", "why"),
    [({"driver": {"options": {"type": "tmpfs"}}}, "driver options"), ({"labels": {STACK: "blog"}}, "blog")],
)
async def test_an_operator_creates_no_volume_with_driver_options_or_for_another_stack(swarm, worker, fields, why):
    set_caller(SHOP_OPERATOR)
    request = CreateNodeVolumeRequest(node_id="w1", request={"name": "shop_data", **fields})
    with pytest.raises(PermissionDenied, match=why):
        await VolumeCalls(swarm.store, worker, SystemClock()).CreateVolume(request, None)


@pytest.mark.parametrize("entry", ["shop", "sh*"])
async def test_an_operator_prunes_only_the_volumes_of_their_stacks(swarm, worker, entry):
    manager = VolumeCalls(swarm.store, worker, SystemClock())
    set_caller(Caller(Kind.CALLER_LOCAL))
    for stack in ("shop", "blog"):
        fields = {"name": f"{stack}_data", "labels": {STACK: stack}}
        await manager.CreateVolume(CreateNodeVolumeRequest(node_id="w1", request=fields), None)
    set_caller(replace(SHOP_OPERATOR, stacks=frozenset([entry])))
    await manager.PruneVolumes(PruneNodeVolumesRequest(node_id="w1", request={"all": True}), None)
    assert [volume.name for volume in worker.volumes.all()] == ["blog_data"]


async def test_only_an_admin_reads_a_password_in_a_nodes_answers(swarm, worker):
    manager = as_served(VolumeCalls(swarm.store, worker, SystemClock()))
    options = {"type": "cifs", "device": "//nas/a", "o": "password=hunter2"}
    set_caller(LOCAL)
    request = CreateNodeVolumeRequest(node_id="w1", request={"name": "shop_share", "driver": {"options": options}})
    await manager.CreateVolume(request, None)
    for caller, shown in ((LOCAL, "hunter2"), (SHOP_OPERATOR, "(hidden)")):
        set_caller(caller)
        (listed,) = (await manager.ListVolumes(ListNodeVolumesRequest(node_id="w1"), None)).volumes
        assert listed.options["o"] == f"password={shown}"
    request.request.ClearField("driver")
    with pytest.raises(InvalidArgument, match=r"other driver options.*password=\(hidden\)"):
        await manager.CreateVolume(request, None)


async def report_volume(swarm, name, **fields):
    node = copy(swarm.cluster.node("m1"))
    node.description.volumes.add(name=name, **fields)
    await swarm.cluster.put(node)


@pytest.mark.parametrize(
    ("fields", "refusal"),
    [
        ({"name": "ledger"}, "the volume ledger is of the stack bank"),
        ({"name": "data", "labels": {SHARED: "*"}}, f"the label {SHARED} needs the role admin"),
        ({"name": "data", "accept": True}, "accepting other data"),
    ],
)
async def test_only_an_admin_creates_a_foreign_or_shared_volume_or_accepts_other_data(swarm, fields, refusal):
    await report_volume(swarm, "ledger", labels={STACK: "bank"})
    with denied(refusal):
        admit_volume(swarm.store.trial(), SHOP_OPERATOR, CreateVolumeRequest(**fields))
    admit_volume(swarm.store.trial(), LOCAL, CreateVolumeRequest(**fields))


async def test_a_new_volume_belongs_to_its_operators_stack(swarm):
    request = CreateVolumeRequest(name="data")
    admit_volume(swarm.store.trial(), SHOP_OPERATOR, request)
    assert request.labels == {STACK: "shop"}


@pytest.mark.parametrize(
    ("options", "labels", "refusal"),
    [
        # A directory or device of the node must be shared with the operator's stack.
        ({"type": "none", "o": "bind", "device": "/srv"}, {}, "is a path of the node"),
        ({"type": "ext4", "device": "/dev/sdb"}, {SHARED: "blog"}, "is a path of the node"),
        ({"type": "ext4", "device": "/dev/sdb"}, {SHARED: "blog, shop"}, None),
        # A network share exposes nothing of the node.
        ({"type": "nfs", "device": ":/export"}, {}, None),
    ],
)
async def test_a_volumes_name_gives_no_access_to_the_nodes_files(swarm, options, labels, refusal):
    await report_volume(swarm, "shop_data", options=options, labels=labels)
    with denied(refusal):
        await swarm.create("ben", "web", volume("shop_data"))


@pytest.mark.parametrize(("label", "refusal"), [(STACK, "is of the stack bank"), (SHARED, "needs the role admin")])
async def test_only_an_admins_mount_gives_a_volume_to_another_stack(swarm, label, refusal):
    mount = volume("data", f"volume_labels {{ key: '{label}' value: 'bank' }}")
    await swarm.create("ben", "web", volume("data"))
    with denied(refusal):
        await swarm.create("ben", "api", mount)
    with denied(refusal):
        await swarm.do("ben", services.update_service, "web", spec("web", mount))
    await swarm.do("", services.update_service, "web", spec("web", mount, "shop"))
    await swarm.update("ben", "web", "replicated { replicas: 2 }")


@pytest.mark.parametrize(("source", "refusal"), [("ledger", None), ('{{index .Service.Labels "data"}}', "the volume ")])
async def test_an_operator_cannot_redirect_an_admins_mount_by_a_label(swarm, source, refusal):
    await report_volume(swarm, "ledger", labels={STACK: "bank"})
    await swarm.create("", "web", volume(source) + " annotations { labels { key: 'data' value: 'own' } }", "shop")
    await swarm.update("ben", "web", "replicated { replicas: 2 }")
    with denied(refusal):
        await swarm.update("ben", "web", "annotations { labels { key: 'data' value: 'ledger' } }")


@pytest.mark.parametrize(
    ("source", "refusal"), [("ledger{{.Task.Slot}}", "is of the stack bank"), ("ledger", None), ("ledger12", None)]
)
async def test_only_a_template_covers_the_volumes_that_begin_with_it(swarm, source, refusal):
    await report_volume(swarm, "ledger1", labels={STACK: "bank"})
    with denied(refusal):
        await swarm.create("ben", "web", volume(source))


async def test_the_operators_own_label_on_a_mount_opens_no_foreign_volume(swarm):
    await report_volume(swarm, "ledger", labels={STACK: "bank"})
    with denied("is of the stack bank"):
        await swarm.create("ben", "web", volume("ledger", f"volume_labels {{ key: '{STACK}' value: 'shop' }}"))


@pytest.mark.parametrize(("source", "labels"), [("unused", {STACK: "shop"}), ("shared", {}), ("blog_data", {})])
async def test_a_mount_claims_only_a_volume_that_is_unused_and_has_no_owner(swarm, source, labels):
    await report_volume(swarm, "shared", labels={SHARED: "shop"})
    await swarm.create("cy", "web", volume(source), "shop")
    await swarm.update("cy", "web", "replicated { replicas: 2 }")
    assert swarm.cluster.service("web").spec.task.container.mounts[0].volume_labels == labels


async def test_an_image_mount_is_not_taken_for_a_volume_of_the_same_name(swarm):
    await report_volume(swarm, "ledger", labels={STACK: "bank"})
    await swarm.create("ben", "web", "task { container { mounts { type: TYPE_IMAGE source: 'ledger' target: '/a' } } }")


async def test_an_unlabelled_volume_belongs_to_the_stacks_whose_services_mount_it(swarm):
    for name, stack in (("cart", "shop"), ("ledger", "bank")):
        await report_volume(swarm, name)
        await swarm.create("", name, volume(name), stack)
    await swarm.create("ben", "web", volume("cart"))
    with denied("the volume ledger is of the stack bank"):
        await swarm.create("ben", "api", volume("ledger"))


async def test_a_volumes_label_counts_more_than_its_name_and_its_other_users(swarm):
    await report_volume(swarm, "blog_data", labels={STACK: "shop"})
    await swarm.create("", "reader", volume("blog_data"), "bank")
    await swarm.create("ben", "web", volume("blog_data"))


@pytest.mark.parametrize("source", ["shop_{{.Task.Slot}}", "blo"])
async def test_a_name_that_cannot_expand_to_another_stacks_prefix_is_free(swarm, source):
    await swarm.create("", "other", volume("{{.Task.Name}}"), "bank")
    await swarm.create("ben", "web", volume(source))


async def test_an_anonymous_volume_or_an_image_is_not_taken_for_a_path_of_the_node(swarm):
    await report_volume(swarm, "disk", options={"type": "ext4", "device": "/dev/sdb"})
    await swarm.create("ben", "web", "task { container { mounts { type: TYPE_IMAGE source: 'disk' target: '/a' } } }")
    anonymous = await swarm.create("ben", "api", volume(""))
    assert not anonymous.spec.task.container.mounts[0].volume_labels


async def test_the_volume_of_an_operator_of_all_stacks_gets_no_stack(swarm):
    request = CreateVolumeRequest(name="data")
    admit_volume(swarm.store.trial(), Caller(Kind.CALLER_USER, user="ann", user_role=OPERATOR), request)
    assert not request.labels


async def test_a_transaction_knows_the_stacks_that_its_own_writes_add_and_remove(swarm):
    for name, stack in (("a", "gone"), ("b", "kept"), ("c", "kept")):
        await swarm.create("", name, stack=stack)
    tx = swarm.store.trial()
    for name, stack in (("d", "added"), ("e", "fleeting")):
        tx.create(Service(id=name, spec=spec(name, stack=stack)))
    for name in "abe":
        tx.remove(tx.services.by_name(name))
    assert known_stacks(tx) == {"kept", "added", "shop", "blog"}
    assert known_stacks(swarm.store) == {"gone", "kept", "shop", "blog"}
