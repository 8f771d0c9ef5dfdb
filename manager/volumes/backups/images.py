"""Saves the images that services need and no registry has, as a part of the swarm's backup.

The target's restic repository `images` has one snapshot per image, with the image's id as its `origin`. A backup of the
swarm lists an image's snapshot once the upload is complete. A snapshot that no backup lists is unused or truncated, and
is removed.
"""

import asyncio
import copy
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing

from flota.integrations.restic.access import ResticError
from flota.integrations.restic.preparation import prepare
from flota.integrations.restic.repository import Repository
from flota.integrations.restic.streams import save_stream
from flota.integrations.restic.upkeep import add_error, check_data, expire, noted
from flota.manager.dispatcher.images.holders import ImageHolders
from flota.manager.nodecalls.calls import NodeCalls
from flota.manager.store import Store
from flota.rpc.errors import FlotaError, Unavailable
from flota.specs.nodes.node_names import node_name
from flota.specs.services.image_names import local_references
from flota.v1.backups_pb2 import BackUpResponse, BackupSnapshot, SaveVolumeRequest
from flota.v1.local_pb2 import SaveImageMessage, SaveImageRequest
from flota.v1.types_pb2 import NodeState

# Seconds that a new leader waits for the nodes to report their images.
_REPORT_TIMEOUT, _POLL_INTERVAL = 30.0, 0.5
# The length of restic's short snapshot ids.
_ID_LENGTH = 8


class ImageBackups:
    """Backs up local images.

    `holders` returns None until the dispatcher runs. Failures go into the backup's `error`.
    """

    def __init__(self, store: Store, nodes: NodeCalls, holders: Callable[[], ImageHolders | None]) -> None:
        self._store, self._nodes, self._holders = store, nodes, holders

    async def save(self, request: SaveVolumeRequest, made: BackUpResponse) -> None:
        """Upload the images that the target lacks, and list all of them in the backup's snapshot."""
        specs = (
            spec
            for one in self._store.services
            for spec in (one.spec, one.previous_spec, one.schedule_status.active_spec)
        )
        if references := sorted({reference for spec in specs for reference in local_references(spec)}):
            try:
                await self._save(references, request, made)
            except (ResticError, FlotaError) as error:
                add_error(made, f"it lacks the images: {error}")

    async def _save(self, references: list[str], request: SaveVolumeRequest, made: BackUpResponse) -> None:
        holders, repository = await self._reported(made), _images(request)
        # An image whose snapshot, or whose backup of the swarm, cannot be read is uploaded again.
        backups = (await Repository(request.repository).listing()).snapshots
        earlier = [one for one in backups if one.cluster_id == request.cluster_id]
        image_ids = {one.id[:_ID_LENGTH]: one.origin for one in (await repository.listing()).snapshots}
        complete = [image for backup in earlier for image in backup.images if image.snapshot_id in image_ids]
        saved = {image_ids[image.snapshot_id]: image.snapshot_id for image in complete}
        for reference in references:
            found = _local_images(holders, reference)
            if not found and earlier:
                # The nodes that have the image may be down.
                made.snapshot.images.extend(
                    one for one in earlier[-1].images if one.reference == reference and one in complete
                )
            for image_id in found:
                try:
                    if image_id not in saved:
                        await prepare(repository, {}, request.lost_hosts)
                        saved[image_id] = await self._upload(repository, holders, image_id, made.snapshot)
                    made.snapshot.images.add(reference=reference, snapshot_id=saved[image_id])
                except FlotaError as error:
                    add_error(made, f"it lacks the image {reference}: {error}")

    async def _reported(self, made: BackUpResponse) -> ImageHolders:
        """Wait until the nodes have reported their images to this leader, and warn of those that do not."""
        deadline = asyncio.get_running_loop().time() + _REPORT_TIMEOUT
        while True:
            holders, is_late = self._holders(), asyncio.get_running_loop().time() >= deadline
            up = (node for node in self._store.nodes if node.status.state == NodeState.NODE_STATE_READY)
            missing = sorted(node_name(node) for node in up if holders is None or not holders.has_reported(node.id))
            if holders is not None and (is_late or not missing):
                if missing:
                    made.warning = f"it may lack images of {', '.join(missing)}, which has reported none"
                return holders
            if is_late:
                raise Unavailable("this manager does not lead")
            await asyncio.sleep(_POLL_INTERVAL)

    async def _upload(self, repository: Repository, holders: ImageHolders, image_id: str, of: BackupSnapshot) -> str:
        """Upload an image and return its snapshot's id. Raises ResticError, or FlotaError if no node sends it."""
        failure: FlotaError = Unavailable("no node that has it can be reached")
        for holder in holders.find(image_id, "").holders:
            snapshot = BackupSnapshot(cluster_id=of.cluster_id, node=of.node, origin=image_id)
            try:
                await save_stream(repository, self._archive(holder.node_id, image_id), snapshot)
                return snapshot.id[:_ID_LENGTH]
            except FlotaError as error:
                failure = error
        raise failure

    async def _archive(self, node_id: str, image_id: str) -> AsyncIterator[bytes]:
        async def requests() -> AsyncIterator[bytes]:
            yield SaveImageRequest(references=[image_id]).SerializeToString()

        async with aclosing(self._nodes.call(node_id, "/flota.v1.Agent/SaveImage", requests())) as answers:
            async for answer in answers:
                yield SaveImageMessage.FromString(answer).data

    async def tend(self, request: SaveVolumeRequest, made: BackUpResponse) -> None:
        """Check the image repository if that is due, and remove the images that no swarm backup lists.

        Call this after retention has been applied to the swarm's backups.
        """
        repository = _images(request)
        with noted(made, "the removal of old images failed"):
            stored = await repository.listing()
            if stored.unreadable:
                made.listed.unreadable.extend(stored.unreadable)
            if made.listed.unreadable or not stored.snapshots:
                return
            if request.check and not made.check_postponed:
                was_intact, made.fully_checked = made.fully_checked, False
                await check_data(repository, made, request.full_check)
                made.fully_checked &= was_intact
            backups = await Repository(request.repository).snapshots()
            # A repository that has vanished has an empty list.
            if made.error or not any(one.id.startswith(made.snapshot.id) for one in backups):
                return
            used = {image.snapshot_id for backup in backups for image in backup.images}
            own = (one.id for one in stored.snapshots if one.cluster_id == request.cluster_id)
            await expire(repository, [id for id in own if id[:_ID_LENGTH] not in used], made)


def _local_images(holders: ImageHolders, reference: str) -> list[str]:
    """Return the ids of the node-local images for a reference.

    A tag has one per platform, and a registry digest none.
    """
    if reference.startswith("sha256:"):
        return [reference] if holders.find(reference, "").id == reference else []
    return sorted(holders.called(reference))


def _images(request: SaveVolumeRequest) -> Repository:
    access = copy.deepcopy(request.repository)
    access.images = True
    return Repository(access)
