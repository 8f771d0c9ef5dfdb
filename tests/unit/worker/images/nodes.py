"""Nodes that serve images to each other."""

import os
import platform
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random

import pytest

from flota.manager.ca.certificates import Signer, create_request, create_root
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.rpc.auth.identity import Identity
from flota.specs.images.image_references import ImageReference
from flota.v1.images_pb2 import (
    ClaimLayerRequest,
    ClaimLayerResponse,
    GetImageAccessRequest,
    GetImageHoldersRequest,
    GetImageHoldersResponse,
)
from flota.v1.types_pb2 import NodeRole
from flota.worker.images.peer_transfer import serving
from flota.worker.images.peer_transfer.fetching import OtherNodes
from flota.worker.images.store import ImageStore


class ImageNodes:
    """Nodes with one image store each, and the leader's index of their images."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory, self._stack = directory, stack
        self.rotate_root()
        self.hosts: dict[str, str] = {}
        self.removed: set[str] = set()
        # The services that the leader grants every private image.
        self.granted: set[str] = set()
        self.leader = ImageHolders(Random(1), lambda node_id: self.hosts.get(node_id, ""), lambda _: platform.machine())

    def rotate_root(self) -> None:
        self.root_pem, key = create_root()
        self._signer = Signer(self.root_pem, key)

    def identity(self, node_id: str) -> Identity:
        request, key = create_request()
        chain = self._signer.sign(request, node_id, NodeRole.NODE_ROLE_WORKER, "c1")
        Identity.store(self.directory / node_id, chain, key, self.root_pem)
        return Identity(self.directory / node_id)

    async def access(self, request: GetImageAccessRequest) -> bool:
        return request.node_id not in self.removed

    async def node(self, node_id: str, host: str, pull_limit: float = 0.5) -> ImageStore:
        identity = self.identity(node_id)
        # The port is fixed, so each process of a parallel test run uses different loopback addresses.
        host = f"127.{os.getpid() // 250 % 250 + 1}.{os.getpid() % 250}.{host.rpartition('.')[2]}"
        store = ImageStore(self.directory / f"{node_id}-images", pull_limit=pull_limit)
        await store.start()
        self._stack.push_async_callback(store.stop)
        port = await serving.serve(store.shared, identity, host, self.access, self._stack)
        self.hosts[node_id] = host

        async def find(request: GetImageHoldersRequest) -> GetImageHoldersResponse:
            found = self.leader.find(request.reference, node_id)
            if request.or_pulled and not found.id:
                found = self.leader.find_pulled(request.reference, node_id, lambda user: True)
            if request.service_id in self.granted and found.access != found.ACCESS_PUBLIC:
                found.access = found.ACCESS_GRANTED
            return found

        async def claim(request: ClaimLayerRequest) -> ClaimLayerResponse:
            name = ImageReference.parse(request.reference)
            return ClaimLayerResponse(sources=self.leader.claim(name, request.image_id, request.digest, node_id))

        store.on_change(lambda: self.leader.put(node_id, serving.report(store.shared, port)))
        store.nodes = OtherNodes(identity, find, claim)
        return store


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[ImageNodes]:
    async with AsyncExitStack() as stack:
        yield ImageNodes(tmp_path, stack)
