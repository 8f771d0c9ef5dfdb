"""Backups: the whole store at one moment, as a file (rpc/backups.py)."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from typing import Any

from flota.base.own_version import release
from flota.manager.clocks.clock import timestamp
from flota.manager.control.base import ControlBase
from flota.manager.store.schema import word_of
from flota.rpc.backups import write_backup
from flota.rpc.errors import FailedPrecondition
from flota.rpc.staleness import why_stale
from flota.v1.control_pb2 import CreateBackupMessage, CreateBackupRequest
from flota.v1.store_pb2 import BackupHeader


class Backups(ControlBase):
    """The backup RPC."""

    async def CreateBackup(self, request: CreateBackupRequest, context: Any) -> AsyncIterator[CreateBackupMessage]:
        """Stream a backup of everything committed before the call. The manager keeps serving meanwhile."""
        store = await self._fresh()
        cluster = store.cluster
        if cluster is None:
            raise FailedPrecondition("this swarm is not set up yet")
        # Do not await until the header is built: these reads must see a single state of the store.
        objects = store.everything()
        write = store.snapshot()
        own = store.nodes.get(self._own_node_id)
        header = BackupHeader(
            cluster_id=cluster.id,
            created_at=timestamp(self._clock.now()),
            node_id=self._own_node_id,
            hostname=own.description.hostname if own is not None else "",
            software=release(),
            index=store.index,
            stale=why_stale(),
        )
        # Count and serialize in a thread.
        for word, count in (await asyncio.to_thread(lambda: Counter(map(word_of, objects)))).items():
            header.objects[word] = count
        pieces = write_backup(header, write(), cluster.unlock_key)
        while (piece := await asyncio.to_thread(next, pieces, None)) is not None:
            yield CreateBackupMessage(data=piece)
