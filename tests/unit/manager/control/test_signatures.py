"""Required image signatures: which keys are accepted, and how a service's image is pinned."""

import pytest

from flota.rpc.errors import InvalidArgument, Unavailable
from flota.specs.rules.cluster import LARGEST_KEY
from flota.v1.control_pb2 import (
    CheckChangesRequest,
    CreateServiceRequest,
    UpdateServiceRequest,
)
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.control.signatures import ONE, TWO, Registry, require
from tests.unit.manager.control.specs import create_service, image, refused, replicas, service_spec, update_service
from tests.unit.worker.images.signing import SigningKey


@pytest.fixture
def registry(cluster: ControlPlane) -> Registry:
    made = Registry()
    cluster.control._operations.registry = made
    return made


async def test_a_signed_image_is_pinned_and_others_are_refused(cluster: ControlPlane, registry: Registry) -> None:
    ours, theirs = SigningKey(), SigningKey()
    old = await create_service(cluster, "old", image("example.com/app"))
    await require(cluster, example_com=ours.public)
    none = "it has no signature, and needs one by a key that this swarm trusts for it"
    with refused(InvalidArgument, f"invalid image 'example.com/app': {none}"):
        await create_service(cluster, "web", image("example.com/app"))

    another = "it has no signature by a key that this swarm trusts for it"
    payload, signature = ours.sign(ONE)
    for bad in (theirs.sign(ONE), ours.sign(TWO), (payload, theirs.sign(ONE)[1]), (payload, "no base64"), (b"[", "")):
        registry.signed[ONE] = [bad]
        with refused(InvalidArgument, f"invalid image 'example.com/app': {another}"):
            await create_service(cluster, "web", image("example.com/app"))

    registry.signed[ONE] = [theirs.sign(ONE), (payload, signature)]
    web = await create_service(cluster, "web", image("example.com/app"))
    assert web.spec.task.container.image == f"example.com/app:latest@{ONE}"
    # Images of other registries need no signature, and a service keeps its existing image.
    asked = len(registry.asked)
    await create_service(cluster, "other", image("busybox"))
    assert (await update_service(cluster, old, replicas(3))).spec.task.container.image == "example.com/app"
    assert len(registry.asked) == asked


async def test_rollbacks_and_dry_runs_also_check_signatures(cluster: ControlPlane, registry: Registry) -> None:
    key = SigningKey()
    web = await create_service(cluster, "web", image(f"example.com/app@{ONE}"))
    web = await update_service(cluster, web, image("busybox"))
    await require(cluster, example_com=key.public)
    back = UpdateServiceRequest(
        service_id=web.id, version=web.meta.version, rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS
    )
    with refused(InvalidArgument, f"invalid image 'example.com/app@{ONE}': it has no signature, …"):
        await cluster.control.UpdateService(back, None)
    trial = CheckChangesRequest()
    spec = service_spec("new", image("example.com/app"))
    trial.changes.add(create_service=CreateServiceRequest(spec=spec))
    with refused(InvalidArgument, "service new: invalid image 'example.com/app': it has no signature, …"):
        await cluster.control.CheckChanges(trial, None)
    registry.signed[ONE] = [key.sign(ONE)]
    await cluster.control.CheckChanges(trial, None)
    after = (await cluster.control.UpdateService(back, None)).service
    assert after.spec.task.container.image == f"example.com/app@{ONE}"


async def test_the_longest_matching_registry_prefix_selects_the_key(cluster: ControlPlane, registry: Registry) -> None:
    everybody, team = SigningKey(), SigningKey()
    registry.tags["example.com/team/app"] = TWO
    registry.signed = {ONE: [everybody.sign(ONE)], TWO: [everybody.sign(TWO)]}
    await require(cluster, example_com=everybody.public, example_com_team=team.public)
    await create_service(cluster, "one", image("example.com/app"))
    with refused(InvalidArgument, "invalid image 'example.com/team/app': …"):
        await create_service(cluster, "two", image("example.com/team/app"))
    registry.signed[TWO].append(team.sign(TWO))
    await create_service(cluster, "two", image("example.com/team/app"))
    with refused(
        Unavailable, "the signature of image example.com/gone cannot be fetched: the registry does not answer"
    ):
        await create_service(cluster, "three", image("example.com/gone"))


async def test_invalid_and_oversized_keys_are_refused(cluster: ControlPlane) -> None:
    words = "invalid key for signatures: a public key as PEM is needed (ECDSA, RSA or Ed25519)"
    with refused(InvalidArgument, words):
        await require(cluster, example_com=b"x" * LARGEST_KEY)
    with refused(InvalidArgument, f"invalid size of a key {LARGEST_KEY + 1}: …"):
        await require(cluster, example_com=b"x" * (LARGEST_KEY + 1))


async def test_a_mounted_image_needs_a_signature_too(cluster: ControlPlane, registry: Registry) -> None:
    key = SigningKey()
    await require(cluster, example_com=key.public)

    def mounting(spec) -> None:
        spec.task.container.registry_auth = "for-the-hub"
        spec.task.container.mounts.add(type="TYPE_IMAGE", source="example.com/app", target="/app")

    with pytest.raises(InvalidArgument, match=r"invalid image 'example.com/app': it has no signature"):
        await create_service(cluster, "web", mounting)
    registry.signed[ONE] = [key.sign(ONE)]
    web = await create_service(cluster, "web", mounting)
    assert web.spec.task.container.mounts[0].source == f"example.com/app:latest@{ONE}"
    assert {login for _, login in registry.asked} == {""}
