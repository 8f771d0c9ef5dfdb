"""The images in the swarm's backup, with real restic on a directory and without daemons."""

from random import Random

import pytest

from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.streams import fetch_stream
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.volumes.backups.images import ImageBackups
from flota.rpc.errors import Unavailable
from flota.v1.backups_pb2 import BackupRepository, BackUpResponse, SaveVolumeRequest
from flota.v1.images_pb2 import HeldImages
from flota.v1.local_pb2 import SaveImageMessage
from flota.v1.objects_pb2 import Service
from tests.unit.manager.control.cluster import ControlPlane

pytestmark = [pytest.mark.needs("restic"), pytest.mark.slow]
BUILT, PULLED, DIGEST = (f"sha256:{digit * 64}" for digit in "123")
ARCHIVE = [b"a" * (1 << 20), b"b"]


class Node:
    sent, breaks = 0, True

    async def call(self, node_id, method, requests):
        self.sent += 1
        for part in ARCHIVE:
            yield SaveImageMessage(data=part).SerializeToString()
            if self.breaks:
                raise Unavailable("node m1 is down")


async def test_an_image_is_uploaded_once_and_stays_in_backups_after_its_node_loses_it(tmp_path):
    swarm, node, holders = ControlPlane(), Node(), ImageHolders(Random(1), lambda node_id: "192.0.2.1")
    node_id = await swarm.begin()
    for name, digest in (("built", BUILT), ("pulled", DIGEST)):
        spec = {"annotations": {"name": name}, "task": {"container": {"image": f"{name}@{digest}"}}}
        await swarm.put(Service(id=name, spec=spec))
    holders.put(node_id, HeldImages(port=1, images=[{"id": BUILT}, {"id": PULLED, "digests": [DIGEST]}]))
    access = {"url": str(tmp_path), "password": b"secret"}
    request, images = (
        SaveVolumeRequest(repository=access, cluster_id="ours"),
        ImageBackups(swarm.store, node, lambda: holders),
    )
    backups, stored = Repository(request.repository), Repository(BackupRepository(**access, images=True))
    await prepare(backups, {})

    async def back_up():
        made = BackUpResponse(snapshot={"cluster_id": "ours"})
        await images.save(request, made)
        with open(__file__) as file:  # noqa: ASYNC230
            await backups.save(file.fileno(), made.snapshot, "")
        return made

    made = await back_up()
    assert (f"lacks the image {BUILT}: node m1 is down" in made.error, len(made.snapshot.images)) == (True, 0)
    node.breaks = False
    [image] = (await back_up()).snapshot.images
    assert (await back_up()).snapshot.images == [image]
    holders.put(node_id, HeldImages(port=1))
    made = await back_up()
    await images.tend(request, made)
    assert (made.snapshot.images, made.error, node.sent) == ([image], "", 2)
    # The truncated snapshot is gone.
    assert [one.id[:8] for one in await stored.snapshots()] == [image.snapshot_id]
    assert [part async for part in fetch_stream(stored, image.snapshot_id)] == ARCHIVE
