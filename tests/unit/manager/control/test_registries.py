"""The allowlist of registries for service images."""

import pytest

from flota.manager.operations.rules import check_cluster_spec
from flota.rpc.errors import InvalidArgument
from flota.specs.rules.images import comes_from
from flota.v1.control_pb2 import GetClusterRequest, UpdateClusterRequest, UpdateServiceRequest
from flota.v1.specs_pb2 import ClusterSpec
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.control.specs import create_service, image, refused, replicas, update_service


async def allow(cluster: ControlPlane, *registries: str) -> None:
    shown = (await cluster.control.GetCluster(GetClusterRequest(), None)).cluster
    shown.spec.allowed_registries[:] = registries
    await cluster.control.UpdateCluster(UpdateClusterRequest(version=shown.meta.version, spec=shown.spec), None)


async def test_images_from_other_registries_are_refused_on_create_update_and_rollback(cluster: ControlPlane) -> None:
    old = await create_service(cluster, "old", image("quay.io/app:1"))
    await allow(cluster, "example.com:5000/team", "docker.io/library")
    words = "this swarm allows images from example.com:5000/team, docker.io/library"
    with refused(InvalidArgument, f"invalid image 'quay.io/app:1': {words}"):
        await create_service(cluster, "new", image("quay.io/app:1"))
    new = await create_service(cluster, "new", image("example.com:5000/team/app"))
    with refused(InvalidArgument, f"invalid image 'example.com:5000/other': {words}"):
        await update_service(cluster, new, image("example.com:5000/other"))

    # A service keeps its existing image, but cannot roll back to it after changing to another.
    old = await update_service(cluster, old, replicas(3))
    assert old.spec.replicated.replicas == 3
    old = await update_service(cluster, old, image("busybox"))
    back = UpdateServiceRequest(
        service_id=old.id, version=old.meta.version, rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS
    )
    with refused(InvalidArgument, f"invalid image 'quay.io/app:1': {words}"):
        await cluster.control.UpdateService(back, None)

    await allow(cluster)
    await create_service(cluster, "any", image("quay.io/app:1"))


async def test_a_long_allowlist_is_truncated_in_the_error(cluster: ControlPlane) -> None:
    await allow(cluster, *(f"r{number}.example.com" for number in range(100)))
    with refused(InvalidArgument, "invalid image 'busybox': this swarm allows images from r0.example.com, …"):
        await create_service(cluster)
    with pytest.raises(InvalidArgument, match=r"r4\.example\.com and 95 more$"):
        await create_service(cluster)


@pytest.mark.parametrize(
    ("name", "registry", "allowed"),
    [
        ("busybox", "docker.io", True),
        ("busybox", "index.docker.io/library", True),
        ("busybox:1@sha256:" + "a" * 64, "docker.io/library/busybox", True),
        ("busybox-evil", "docker.io/library/busybox", False),
        ("team/app", "docker.io/library", False),
        ("docker.io.example.com/library/app", "docker.io", False),
        ("example.com/app", "example.com", True),
        ("Example.com/app", "example.com", True),
        ("example.com:5000/app", "example.com", False),
        ("example.com/teams/app", "example.com/team", False),
        ("localhost/app", "localhost", True),
    ],
)
def test_an_allowlist_entry_matches_a_registry_or_a_path_prefix(name: str, registry: str, allowed: bool) -> None:
    check_cluster_spec(ClusterSpec(allowed_registries=[registry]))
    assert comes_from(name, [registry]) == allowed


@pytest.mark.parametrize(
    "text", ["", "team", "https://example.com", "example.com/", "example.com/a:1", "*.example.com"]
)
def test_invalid_allowlist_entries_are_refused(text: str) -> None:
    with refused(InvalidArgument, f"invalid registry {text!r}: HOST[:PORT][/PATH] is needed, such as …"):
        check_cluster_spec(ClusterSpec(allowed_registries=["docker.io", text]))


def test_the_allowlist_has_at_most_100_entries() -> None:
    check_cluster_spec(ClusterSpec(allowed_registries=["docker.io"] * 100))
    with refused(InvalidArgument, "invalid number of registries 101: at most 100 are allowed"):
        check_cluster_spec(ClusterSpec(allowed_registries=["docker.io"] * 101))
