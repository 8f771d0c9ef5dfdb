"""Signatures at a real registry, and a service that accepts only signed images."""

import pytest

from flota.rpc.errors import InvalidArgument
from flota.v1.specs_pb2 import ServiceSpec
from flota.worker.images.store import ImageStore
from tests.cluster.images.registry import Registry, registry_auth
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.control.signatures import require
from tests.unit.manager.control.specs import create_service
from tests.unit.worker.images.making import MadeImage, directory, tar
from tests.unit.worker.images.signing import Signatures, SigningKey

IMAGE = MadeImage([tar([directory("etc")])], {"Cmd": ["here"]}, compression="gzip")


async def test_a_service_gets_an_image_that_was_signed(store: ImageStore, guarded: Registry) -> None:
    cluster, key = ControlPlane(), SigningKey()
    await cluster.begin()
    cluster.control._operations.registry = store
    digest = guarded.push(IMAGE, "signed:1")

    def change(spec: ServiceSpec) -> None:
        spec.task.container.image = f"{guarded.address}/signed:1"
        spec.task.container.registry_auth = registry_auth()

    await require(cluster, **{guarded.address: key.public})
    with pytest.raises(InvalidArgument, match="it has no signature"):
        await create_service(cluster, "web", change)
    guarded.push_signatures(Signatures(key.sign(digest)), "signed", digest)
    web = await create_service(cluster, "web", change)
    assert web.spec.task.container.image == f"{guarded.address}/signed:1@{digest}"
