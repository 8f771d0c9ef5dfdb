"""The Agent service's calls for volumes, passed to Volumes."""

import asyncio
import copy
import errno
import os
import subprocess
from functools import partial
from typing import Any

from flota.rpc.errors import Internal, InvalidArgument
from flota.specs.volumes.volume_labels import ANONYMOUS
from flota.v1 import types_pb2 as types
from flota.v1.local_pb2 import (
    CreateVolumeRequest,
    CreateVolumeResponse,
    ListVolumesRequest,
    ListVolumesResponse,
    PruneVolumesRequest,
    PruneVolumesResponse,
    RemoveVolumeRequest,
    RemoveVolumeResponse,
)
from flota.worker.engine_events import EventSource
from flota.worker.images.layers.unpack import total_size
from flota.worker.labels import has_labels
from flota.worker.runtime.container import BadContainer
from flota.worker.volumes import driver_mounts, failure_marks
from flota.worker.volumes.docker_volumes import held_by_docker, runs_handed_back
from flota.worker.volumes.store import BrokenVolume, Volume, VolumeNotFound, Volumes

_UNKNOWN = -1
# In bytes. The managers print no command with a path of this length, so none removes the wrong file.
_MAX_REPORTED_PATH = 400


class VolumeCalls(EventSource):
    """The volume calls of the Agent servicer. The subclass must set `volumes`."""

    volumes: Volumes

    async def CreateVolume(self, request: CreateVolumeRequest, context: Any) -> CreateVolumeResponse:
        """Raises InvalidArgument, Internal."""
        existed = await asyncio.to_thread(self.volumes.all, {request.name})
        try:
            accept = partial(self.volumes.accept, only_if_changed=request.only_if_changed)
            create = accept if request.accept else self.volumes.create
            volume = await create(request.name, request.driver, request.labels)
        except BadContainer as error:
            raise InvalidArgument(str(error)) from None
        except OSError as error:
            raise Internal(f"the volume could not be made: {error}") from None
        if not existed:
            self.record_event("volume", "create", volume.name, driver="local")
        return CreateVolumeResponse(volume=self._shown(volume))

    async def ListVolumes(self, request: ListVolumesRequest, context: Any) -> ListVolumesResponse:
        """List this node's volumes."""
        volumes = await asyncio.to_thread(self._wanted, request)
        named = await self.volumes.service_users([volume.name for volume in volumes])
        for volume in volumes:
            volume.services.extend(sorted(named.services.get(volume.name, ())))
            volume.services_unknown = bool(named.doubt) and ANONYMOUS not in volume.labels
        in_docker = await held_by_docker(request.names) if request.asks_docker else ()
        runs_project = bool(request.project) and await runs_handed_back(request.project, self.volumes.directory.parent)
        with_files = (
            await asyncio.to_thread(self.volumes.identities.with_files, volumes) if request.checks_files else ()
        )
        return ListVolumesResponse(
            volumes=volumes, held_by_docker=in_docker, docker_runs_project=runs_project, with_files=with_files
        )

    async def RemoveVolume(self, request: RemoveVolumeRequest, context: Any) -> RemoveVolumeResponse:
        """Raises NotFound, FailedPrecondition (in use), Internal."""
        try:
            await self.volumes.remove(request.name)
            self.record_event("volume", "destroy", request.name, driver="local")
        except VolumeNotFound:
            if not request.force:
                raise
        except (OSError, subprocess.SubprocessError) as error:
            raise Internal(f"volume {request.name} could not be removed: {error}") from None
        return RemoveVolumeResponse()

    async def PruneVolumes(self, request: PruneVolumesRequest, context: Any) -> PruneVolumesResponse:
        """Remove unused volumes. As in Docker, named volumes are removed only with `all`.

        Raises Unavailable, Internal.
        """
        sizes: dict[str, int] = {}

        def wanted(volume: Volume) -> bool:
            if not has_labels(volume.labels, request.labels):
                return False
            if request.HasField("only") and volume.name not in request.only.names:
                return False
            if not request.all and ANONYMOUS not in volume.labels:
                # A user named this volume, and may still need it.
                return False
            sizes[volume.name] = self._size(volume)
            return True

        try:
            names, kept = await self.volumes.prune(wanted)
        except (OSError, subprocess.SubprocessError) as error:
            raise Internal(f"a volume could not be removed: {error}") from None
        for name in names:
            self.record_event("volume", "destroy", name, driver="local")
        reclaimed = sum(max(0, sizes[name]) for name in names)
        details = {"kept": ",".join(sorted(kept))} if kept else {}
        self.record_event("volume", "prune", "", reclaimed=str(reclaimed), **details)
        return PruneVolumesResponse(names=names, reclaimed_bytes=reclaimed, kept=kept)

    def _wanted(self, request: ListVolumesRequest) -> list[types.Volume]:
        result = []
        for volume in self.volumes.all(set(request.names)):
            shown = self._shown(volume)
            shown.task_ids.extend(sorted(self.volumes.users(volume.name)))
            shown.size_bytes = self._size(volume, without_holes=request.without_holes) if request.sizes else _UNKNOWN
            result.append(shown)
        return result

    def _shown(self, volume: Volume) -> types.Volume:
        shown = described(volume)
        shown.mountpoint = str(self.volumes.mountpoint(volume.name))
        return shown

    def _size(self, volume: Volume, *, without_holes: bool = False) -> int:
        # The size is unknown for a volume with driver options, whose data is on other storage.
        return (
            _UNKNOWN
            if volume.options or isinstance(volume, BrokenVolume)
            else total_size(self.volumes.mountpoint(volume.name), without_holes=without_holes)
        )


def described(volume: Volume) -> types.Volume:
    """A volume as it is reported to managers."""
    shown = types.Volume(name=volume.name, driver="local", options=volume.options, labels=volume.labels)
    shown.is_copy = bool(volume.copy_of)
    if isinstance(volume, BrokenVolume):
        shown.trouble = volume.error
    else:
        shown.created_at.FromJsonString(volume.created)
    return shown


def all_described(volumes: Volumes) -> list[types.Volume]:
    """All volumes, for the node's description."""
    if volumes.is_unreadable():
        return [_as_unreadable(shown) for shown in volumes.last_report]
    pairs = [(volume, without_credentials(described(volume))) for volume in volumes.all()]
    volumes.identities.describe(pairs)
    for volume, shown in pairs:
        if paths := volumes.unreadable_files.paths(volume.name):
            shown.unreadable_files.extend(os.fsencode(path)[:_MAX_REPORTED_PATH] for path in paths)
            shown.mountpoint = str(volumes.mountpoint(volume.name))
        if not volume.copy_of and (failure := volumes.write_errors.failure_of(volume)) is not None:
            shown.write_failure.CopyFrom(failure)
            mark = failure_marks.read(volumes.directory / volume.name)
            shown.precedes_write_failure = mark is not None and mark.is_intact_at(volume.serial)
    is_read_only = volumes.is_read_only()
    if is_read_only or volumes.is_system_disk_read_only():
        for _, shown in pairs:
            shown.is_read_only = True
            shown.only_system_disk_failed = not is_read_only
    volumes.last_report = [shown for _, shown in pairs]
    return volumes.last_report


def _as_unreadable(reported: types.Volume) -> types.Volume:
    shown = copy.deepcopy(reported)
    shown.is_read_only = True
    shown.only_system_disk_failed = False
    if not shown.options and not shown.is_copy:
        shown.storage_fault = f"cannot be read: {os.strerror(errno.EIO)}"
    return shown


def without_credentials(volume: types.Volume) -> types.Volume:
    """Remove server credentials from the mount options, because every user may read the cluster's state."""
    if "o" in volume.options:
        volume.options["o"] = driver_mounts.without_credentials(volume.options["o"])
    return volume
