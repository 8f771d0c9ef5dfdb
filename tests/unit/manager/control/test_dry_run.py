"""CheckChanges validates a sequence of changes together and applies none of them."""

import pytest

from flota.rpc.errors import AlreadyExists, InvalidArgument, NotFound
from flota.v1.control_pb2 import (
    CheckChangesRequest,
    CreateConfigRequest,
    CreateNetworkRequest,
    CreateServiceRequest,
    RemoveServiceRequest,
    UpdateServiceRequest,
)
from flota.v1.specs_pb2 import ConfigSpec, NetworkSpec, ServiceSpec
from flota.v1.types_pb2 import Annotations
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.control.specs import create_service, refused, service_spec

Change = CheckChangesRequest.Change


def publishing(port: int, name: str = "web", network: str = "") -> ServiceSpec:
    spec = service_spec(name)
    spec.endpoint.ports.add(target_port=80, published_port=port)
    if network:
        spec.task.networks.add(target=network)
    return spec


def creation(spec: ServiceSpec) -> Change:
    return Change(create_service=CreateServiceRequest(spec=spec))


async def check(cluster: ControlPlane, *changes: Change) -> None:
    """Call CheckChanges and assert that it writes nothing, whether it succeeds or fails."""
    before = cluster.store.index
    try:
        await cluster.control.CheckChanges(CheckChangesRequest(changes=changes), None)
    finally:
        assert cluster.store.index == before


@pytest.fixture
async def cluster() -> ControlPlane:
    made = ControlPlane()
    await made.begin()
    return made


async def test_a_change_sees_the_effects_of_earlier_changes(cluster: ControlPlane) -> None:
    network = Change(create_network=CreateNetworkRequest(spec=NetworkSpec(annotations=Annotations(name="back"))))
    await check(cluster, network, creation(publishing(80, network="back")))
    with refused(NotFound, "service web: network back not found"):
        await check(cluster, creation(publishing(80, network="back")), network)
    with refused(AlreadyExists, "service b: port 80/tcp is already in use by service a, in ingress mode"):
        await check(cluster, creation(publishing(80, "a")), creation(publishing(80, "b")))


async def test_a_removed_service_frees_its_port(cluster: ControlPlane) -> None:
    old = await create_service(cluster, "old", lambda spec: spec.MergeFrom(publishing(80, "old")))
    with refused(AlreadyExists, "service web: port 80/tcp is already in use by service old, in ingress mode"):
        await check(cluster, creation(publishing(80)))
    await check(cluster, Change(remove_service=RemoveServiceRequest(service_id=old.id)), creation(publishing(80)))


async def test_specs_are_validated_but_config_data_may_be_omitted(cluster: ControlPlane) -> None:
    old = await create_service(cluster)
    await check(cluster, Change(create_config=CreateConfigRequest(spec=ConfigSpec(annotations=Annotations(name="c")))))
    update = UpdateServiceRequest(service_id=old.id, version=old.meta.version, spec=service_spec())
    await check(cluster, Change(update_service=update))
    update.spec.task.container.dir = "srv"
    with refused(InvalidArgument, "service web: invalid working directory 'srv': an absolute path is needed"):
        await check(cluster, Change(update_service=update))
    with refused(InvalidArgument, "a change is of no kind that this manager knows: upgrade flota"):
        await check(cluster, Change())
