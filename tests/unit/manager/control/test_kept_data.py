"""The calls that refuse a split volume or a second writer, and those that never do."""

import pytest

from flota.rpc.errors import FailedPrecondition
from flota.specs.access.ownership import STACK
from flota.specs.syntax.mounts import parse_mount
from flota.stacks.translation.names import IMAGE
from flota.v1.control_pb2 import CheckChangesRequest, CreateServiceRequest, UpdateServiceRequest
from flota.v1.specs_pb2 import ServiceSpec

SPLIT = "own node's volume data"


@pytest.fixture(autouse=True)
async def _second_node(cluster):
    await cluster.add_node("w1")


def spec(name, replicas=1, mount="source=data,target=/data"):
    container = {"image": "app", "mounts": [parse_mount(mount)]}
    annotations = {"name": name, "labels": {STACK: "shop", IMAGE: "app"}}
    return ServiceSpec(annotations=annotations, replicated={"replicas": replicas}, task={"container": container})


async def create(cluster, asked, **fields):
    await cluster.control.CreateService(CreateServiceRequest(spec=asked, **fields), None)


def update_of(cluster, name, **fields):
    return UpdateServiceRequest(service_id=name, version=cluster.service(name).meta.version, **fields)


async def check(cluster, *requests):
    calls = [{"create_service" if isinstance(one, CreateServiceRequest) else "update_service": one} for one in requests]
    await cluster.control.CheckChanges(CheckChangesRequest(changes=calls), None)


async def test_a_creation_and_a_scale_up_are_refused_and_change_nothing(cluster):
    with pytest.raises(FailedPrecondition, match=SPLIT):
        await create(cluster, spec("web", 2))
    await create(cluster, spec("web"))
    with pytest.raises(FailedPrecondition, match=SPLIT):
        await cluster.control.UpdateService(update_of(cluster, "web", spec=spec("web", 2)), None)
    assert cluster.service("web").spec.replicated.replicas == 1


async def test_a_migrated_cluster_is_neither_refused_nor_gathered_and_can_be_rolled_back(cluster):
    await create(cluster, spec("web", 2), defers_ports=True)
    assert not cluster.service("web").shared_volumes
    await cluster.control.UpdateService(
        update_of(cluster, "web", spec=spec("web", 2, "source=v{{.Task.Slot}},target=/v")), None
    )
    await cluster.control.UpdateService(
        update_of(cluster, "web", rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS), None
    )
    assert cluster.service("web").spec.task.container.mounts[0].source == "data"


async def test_the_rollback_of_an_update_opens_no_port_that_was_restricted_before_it(cluster):
    asked = spec("web")
    port = asked.endpoint.ports.add(published_port=80, target_port=80)
    await create(cluster, asked)
    port.allow.append("10.0.0.0/8")
    for allowed in ([], port.allow):
        await cluster.control.UpdateService(update_of(cluster, "web", spec=asked), None)
        assert cluster.service("web").previous_spec.endpoint.ports[0].allow == allowed
        assert not cluster.service("web").previous_spec.task.force_update
        asked.task.force_update += 1


async def test_a_dry_run_judges_its_changes_as_a_whole(cluster):
    replicas = CreateServiceRequest(spec=spec("web", 2))
    with pytest.raises(FailedPrecondition, match=SPLIT):
        await check(cluster, replicas)
    await check(cluster, replicas, CreateServiceRequest(spec=spec("cron")))
