"""The VolumeTransfers service: the leader's calls for moving a volume to or from this node."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from flota.base.background import to_the_end
from flota.base.files.path_checks import exists
from flota.rpc.auth.identity import Identity
from flota.rpc.direct_way import TransferWay, as_advertised
from flota.rpc.errors import FailedPrecondition, Internal, InvalidArgument
from flota.v1.volume_transfers_pb2 import (
    AdoptCopyRequest,
    AdoptCopyResponse,
    CheckTaskRequest,
    CheckTaskResponse,
    CreateFoldersRequest,
    CreateFoldersResponse,
    FetchImageRequest,
    FetchImageResponse,
    MeasureVolumesRequest,
    MeasureVolumesResponse,
    PassProgress,
    ReceiveVolumeMessage,
    ReceiveVolumeRequest,
    RetireVolumeRequest,
    RetireVolumeResponse,
    SendVolumeRequest,
)
from flota.worker.images.store import ImageStore
from flota.worker.runtime.container import BadContainer
from flota.worker.runtime.filesystem import network_shares
from flota.worker.volumes import disk_errors, failure_marks, idle_snapshots, space
from flota.worker.volumes.copy_store import Copies, copy_name
from flota.worker.volumes.project_folders import ProjectFolders
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer import incoming, journal, requirements, resumption, sessions, tree
from flota.worker.volumes.transfer.mirror import has_reflinks


class TransferCalls:
    """The VolumeTransfers servicer. `membership` returns this node's identity and address. Calls raise FlotaError."""

    def __init__(
        self,
        copies: Copies,
        images: ImageStore,
        membership: Callable[[], tuple[Identity, str]],
        way_to: TransferWay = as_advertised,
    ) -> None:
        self._way_to = way_to
        self._copies = copies
        self._volumes: Volumes = copies.volumes
        self._images = images
        self._membership = membership

    async def MeasureVolumes(self, request: MeasureVolumesRequest, context: Any) -> MeasureVolumesResponse:
        """Report the size and state of volumes and their copies. This walks their directory trees."""
        with as_api_errors(), disk_errors.noted(self._volumes, request.names):
            for name in request.names:
                await self._copies.open_earlier_layout(name)
            answer = await asyncio.to_thread(self._measure, list(request.names), request.states_only)
            await asyncio.to_thread(self._add_write_failures, answer, request.check_writes)
        return answer

    def _add_write_failures(self, answer: MeasureVolumesResponse, check_writes: bool) -> None:
        write_errors = self._volumes.write_errors
        if check_writes:
            write_errors.sync()
        write_errors.check()
        for name, use in answer.volumes.items():
            if (volume := self._volumes.get(name)) is not None:
                use.has_write_errors = check_writes and write_errors.may_return_zeros(volume)
                if (failure := write_errors.failure_of(volume)) is not None:
                    use.write_failure.CopyFrom(failure)
        for name, use in answer.copies.items():
            if (mark := failure_marks.read(self._volumes.directory / copy_name(name))) is not None:
                use.write_failure.CopyFrom(mark.failure)

    def _measure(self, names: list[str], states_only: bool) -> MeasureVolumesResponse:
        directory = self._volumes.directory
        free_bytes, free_files = space.room(directory)
        answer = MeasureVolumesResponse(free_bytes=free_bytes, free_files=free_files)
        with suppress(OSError):
            answer.has_reflinks = not states_only and has_reflinks(directory)
        # A transfer deletes these snapshots if it needs their space.
        for size in idle_snapshots.sizes(directory).values():
            answer.free_bytes += size.bytes
            answer.free_files += size.files
        for name in names:
            for uses, local_name in ((answer.volumes, name), (answer.copies, copy_name(name))):
                if (volume := self._volumes.get(local_name)) is None:
                    continue
                use = uses[name]
                use.CopyFrom(self._copies.state(volume))
                use.obstacle = self._copies.obstacle(volume, local_name != name)
                use.held_serial = journal.held_serial(directory / local_name)
                use.has_journal = exists(directory / local_name / journal.JOURNAL)
                if volume.copy_of:
                    use.has_duplicate = exists(directory / local_name / incoming.NAME)
                    # The leader asks about each copy once a minute, also when no transfer comes any more.
                    resumption.expire(directory / local_name)
                    # A transfer uses the received blocks, or deletes them if it needs their space.
                    answer.free_bytes += resumption.disk_usage(directory / local_name)
                    # The copy may be renamed meanwhile.
                    with suppress(FileNotFoundError):
                        use.synced_at.FromNanoseconds(journal.recorded_at(directory / local_name))
                use.labels.update(volume.labels)
                use.users.extend(sorted(self._volumes.users(local_name)))
                if not use.obstacle and not states_only:
                    use.bytes, use.files = tree.measure(self._volumes.mountpoint(local_name))
        return answer

    async def ReceiveVolume(self, request: ReceiveVolumeRequest, context: Any) -> AsyncIterator[ReceiveVolumeMessage]:
        """Receive a volume until the sender disconnects."""
        if not request.sender_node_id or not request.home_id:
            raise InvalidArgument("sender_node_id and home_id are needed")
        with as_api_errors(), disk_errors.noted(self._volumes, ()):
            async with self._copies.receiving(*self._membership(), request) as receiver:
                async for message in receiver.messages():
                    yield message

    async def SendVolume(self, requests: AsyncIterator[SendVolumeRequest], context: Any) -> AsyncIterator[PassProgress]:
        """Send one pass over the live volume for each request."""
        if (first := await anext(requests, None)) is None:
            return
        with as_api_errors(), disk_errors.noted(self._volumes, [first.name]):
            async with AsyncExitStack() as stack:
                source = await asyncio.to_thread(self._copies.source, first.name, first.epoch)
                await self._copies.mark_as_sent(first.name, first.epoch)
                identity, peer = self._membership()[0], first.peer
                peer.host = await self._way_to(identity, peer.node_id, peer.host, peer.port)
                sending = sessions.sending(identity, source, peer, first.bytes_per_second)
                sender = await stack.enter_async_context(sending)
                request: SendVolumeRequest | None = first
                while request is not None:
                    if request.serial:
                        await stack.enter_async_context(self._copies.unused(first.name))
                        receivers = frozenset([first.peer.node_id])
                        await to_the_end(asyncio.to_thread(self._volumes.branches.advance, source, receivers))
                    await asyncio.to_thread(self._copies.require_known_failure, first.name, request.write_failure)
                    # A file system that has failed refuses to sync.
                    settle = not request.serial and not await asyncio.to_thread(self._volumes.is_read_only)
                    async for progress in sender.send_pass(first.epoch, request.serial, settle=settle):
                        if progress.done:
                            progress.users.extend(sorted(await asyncio.to_thread(self._volumes.users, first.name)))
                        yield progress
                    request = await anext(requests, None)

    async def AdoptCopy(self, request: AdoptCopyRequest, context: Any) -> AdoptCopyResponse:
        """Turn a copy into the volume. Idempotent."""
        with as_api_errors():
            return AdoptCopyResponse(set_aside_as=await self._copies.adopt(request))

    async def RetireVolume(self, request: RetireVolumeRequest, context: Any) -> RetireVolumeResponse:
        """Turn a volume into a copy. Idempotent."""
        with as_api_errors():
            await self._copies.retire(request)
        return RetireVolumeResponse()

    async def CheckTask(self, request: CheckTaskRequest, context: Any) -> CheckTaskResponse:
        """Fails if this node lacks a path or a device that the task needs."""
        with as_api_errors():
            shared = await requirements.check(request)
            response = await asyncio.to_thread(requirements.describe, request)
            response.shared_sources.extend(shared)
            return response

    async def CreateFolders(self, request: CreateFoldersRequest, context: Any) -> CreateFoldersResponse:
        """Create the missing folders of a project."""
        folders = ProjectFolders(self._volumes.directory)
        for path in request.paths:
            if not path.startswith("/") or "\0" in path:
                raise InvalidArgument.of("folder", path, "an absolute path is needed")
            try:
                await network_shares.call(Path(path), partial(folders.create, path))
            except OSError as error:
                raise FailedPrecondition(f"cannot create {path}: {error.strerror}") from None
        return CreateFoldersResponse()

    async def FetchImage(self, request: FetchImageRequest, context: Any) -> FetchImageResponse:
        """Fetch an image in the same way as a task would."""

        async def credentials() -> str:
            return request.registry_auth

        await self._images.provide(request.reference, credentials, request.service_id)
        return FetchImageResponse()


@contextmanager
def as_api_errors() -> Iterator[None]:
    """Turn the errors of volumes and trees into FlotaErrors."""
    try:
        yield
    except tree.TransferError as error:
        raise FailedPrecondition(str(error), reason=error.reason) from None
    except BadContainer as error:
        raise FailedPrecondition(str(error)) from None
    except OSError as error:
        raise Internal(str(error)) from None
