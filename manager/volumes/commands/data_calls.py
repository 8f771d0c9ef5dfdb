"""The leader's part of imports and exports: checks the caller, chooses the node, and relays the streams.

An import that replaces data fills a spare volume. The steps of a restore in place then swap that in.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from typing import Any

from flota.base.background import to_the_end
from flota.base.processes.own_memory import reusing_large_blocks
from flota.manager.access.permissions import is_admin, needs_role
from flota.manager.access.privileged_settings import holds
from flota.manager.access.volume_rights import admit_volume, check_own_files
from flota.manager.clocks.clock import Clock
from flota.manager.homes.placement.users import mounts_of
from flota.manager.homes.states import lineages
from flota.manager.homes.states.reports import wait_for_report
from flota.manager.nodecalls.calls import NodeCalls, only
from flota.manager.store import Store
from flota.manager.volumes.backups import in_place
from flota.manager.volumes.commands import data_nodes
from flota.rpc.auth.callers import current_caller
from flota.rpc.errors import FailedPrecondition, InvalidArgument
from flota.specs.ids import new_id
from flota.v1.local_pb2 import CreateVolumeRequest
from flota.v1.objects_pb2 import Node
from flota.v1.volume_data_pb2 import (
    ExportRequest,
    ExportResponse,
    GetImportStateRequest,
    ImportRequest,
    ImportResponse,
    ImportResult,
    ImportStart,
    ImportState,
)

_SERVICE = "/flota.v1.VolumeData/"
# The timeout in seconds for a node to report an imported volume.
_REPORT_TIMEOUT = 30.0


class DataCalls:
    """The import and export calls of the NodeVolumes servicer. They raise FlotaError, StoreError."""

    def __init__(self, store: Store, nodes: NodeCalls, clock: Clock) -> None:
        self._store = store
        self._nodes = nodes
        self._clock = clock

    async def ImportVolume(self, requests: AsyncIterator[ImportRequest], context: Any) -> AsyncIterator[ImportResponse]:
        """Relay an import. Its result is sent once the scheduler knows of the data."""
        requests = aiter(requests)
        start = (await anext(requests, ImportRequest())).start
        if not start.name:
            raise InvalidArgument("an import needs the name of a volume")
        await self._store.catch_up()
        if start.directory and not is_admin(caller := current_caller()):
            raise needs_role(caller, "an import from a node's directory")
        self._check_caller(start.name)
        node = data_nodes.for_import(start, self._store)
        self._label(start, node)
        start.spare_name = f"{start.name}.imported-{new_id()[:8]}" if start.replace else ""

        async def relayed() -> AsyncIterator[bytes]:
            yield ImportRequest(start=start).SerializeToString()
            async for request in requests:
                yield request.SerializeToString()

        async with self._relay(node, "ImportVolume", relayed()) as answers:
            async for answer in answers:
                response = ImportResponse.FromString(answer)
                if response.HasField("result"):
                    await to_the_end(self._complete(start, node, response.result))
                yield response

    async def GetImportState(self, request: GetImportStateRequest, context: Any) -> ImportState:
        """Ask the requested node about its volume."""
        await self._store.catch_up()
        node = data_nodes.requested(request.node_id, self._store)
        return await self._nodes.ask(node.id, f"{_SERVICE}GetImportState", request, ImportState)

    async def ExportVolume(self, request: ExportRequest, context: Any) -> AsyncIterator[ExportResponse]:
        """Relay an export."""
        await self._store.catch_up()
        self._check_caller(request.name)
        node = data_nodes.for_export(request.name, request.node_id, self._store)
        async with self._relay(node, "ExportVolume", only(request)) as answers:
            async for answer in answers:
                yield ExportResponse.FromString(answer)

    @asynccontextmanager
    async def _relay(
        self, node: Node, method: str, requests: AsyncIterator[bytes]
    ) -> AsyncIterator[AsyncIterator[bytes]]:
        """Provide the answers of a node's call that carries an archive."""
        with reusing_large_blocks():
            async with aclosing(self._nodes.call(node.id, f"{_SERVICE}{method}", requests)) as answers:
                yield answers

    def _check_caller(self, name: str) -> None:
        """Allow an operator the volumes whose files `flota cp` would give them. Raises PermissionDenied."""
        if is_admin(caller := current_caller()):
            return
        tx = self._store.trial()
        check_own_files(tx, caller, name)
        for node in (None, *tx.nodes.by("volume", name)):
            for service in data_nodes.services_of(name, node, tx):
                if hold := next(holds(tx, caller, service.spec), ""):
                    user = f"service {service.spec.annotations.name} has {hold.rstrip(',')}"
                    raise needs_role(caller, f"{user}, so access to the files of its volume {name}")

    def _label(self, start: ImportStart, node: Node) -> None:
        """Set the labels that a new volume would get from its first task, or from `volume create`."""
        if lineages.reported(node, start.name) is not None:
            start.labels.clear()
            return
        creation = CreateVolumeRequest(name=start.name, labels=start.labels)
        admit_volume(self._store.trial(), current_caller(), creation)
        for service in data_nodes.services_of(start.name, node, self._store):
            for mount in mounts_of(start.name, service):
                if mount.volume_driver.options:
                    user = service.spec.annotations.name
                    raise FailedPrecondition(
                        f"service {user} gives volume {start.name} driver options: only a plain volume takes an import"
                    )
                start.labels.update(mount.volume_labels)
        start.labels.update(creation.labels)

    async def _complete(self, start: ImportStart, node: Node, result: ImportResult) -> None:
        """Swap a spare volume in, or else wait for the node's report of the volume."""
        if result.volume.name == start.name:
            await self._until_reported(node.id, result)
            return
        result.kept = await in_place.replace(self._store, start.name, result.volume.name, node, self._clock.now())
        if (volume := lineages.reported(node, start.name)) is not None:
            result.volume.CopyFrom(volume)

    async def _until_reported(self, node_id: str, result: ImportResult) -> None:
        def is_reported() -> bool:
            found = lineages.reported(data_nodes.requested(node_id, self._store), result.volume.name)
            return found is not None and (not found.is_empty or result.volume.is_empty)

        # The data is on the node in any case, and a report that is late is no failure of the import.
        await wait_for_report(self._store, is_reported, _REPORT_TIMEOUT)
