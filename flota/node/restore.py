"""Restores a backup as the same cluster (root, tokens, services), with this machine as a new node and only manager.

The backup's other managers become workers. Running nodes reconnect automatically if this manager has the address of a
manager that they know. All other nodes must join again.
"""

import asyncio
import io
import os
from collections.abc import AsyncIterator
from pathlib import Path

import structlog

from flota.base.wall_time import wall_time
from flota.manager.cluster.bootstrap import restored_identity
from flota.manager.recovery.state import prepare_state
from flota.node import addresses
from flota.node.child_config import BootstrapOptions
from flota.node.join import enter_session, entering, join_instructions
from flota.node.node import Node
from flota.rpc.auth.unlock_keys import parse_unlock_key
from flota.rpc.backups import Backup, read_backup
from flota.rpc.errors import InvalidArgument
from flota.v1.local_pb2 import InitRequest, RestoreRequest, RestoreResponse
from flota.v1.objects_pb2 import Cluster
from flota.v1.store_pb2 import StoreSnapshot

_log = structlog.get_logger("node")


async def restore(node: Node, parts: AsyncIterator[RestoreRequest]) -> RestoreResponse:
    """Create a swarm from a backup. Raises a FlotaError, in which case nothing has changed."""
    options, data = await _received(parts)
    key = parse_unlock_key(options.unlock_key) if options.unlock_key else b""
    backup = await asyncio.to_thread(lambda: read_backup(io.BytesIO(data), "the backup"))
    snapshot = await asyncio.to_thread(backup.snapshot, key)
    if options.HasField("recovery"):
        snapshot = await asyncio.to_thread(prepare_state, snapshot, options.recovery, wall_time())
    cluster = await asyncio.to_thread(_cluster, snapshot)
    # The run directory is in memory, so the decrypted snapshot never reaches a disk.
    file = node.paths.run / "restore"
    async with entering(node, "restore"):
        try:
            await asyncio.to_thread(_write, file, snapshot)
            await _begin(node, options, cluster, file, backup)
            answer = await join_instructions(node)
            await node.save_record()
            node.bootstrap = None
        finally:
            file.unlink(missing_ok=True)
    _log.info("a swarm was restored", cluster=cluster.id, index=backup.header.index, node_id=answer.node_id)
    return RestoreResponse(
        node_id=answer.node_id,
        tokens=answer.tokens,
        address=answer.address,
        services=backup.header.objects["service"],
        other_nodes=backup.header.objects["node"],
    )


async def _received(parts: AsyncIterator[RestoreRequest]) -> tuple[RestoreRequest.Options, bytes]:
    options = RestoreRequest.Options()
    data = bytearray()
    async for part in parts:
        if part.HasField("options"):
            options = part.options
        else:
            data += part.data
    return options, bytes(data)


def _cluster(snapshot: bytes) -> Cluster:
    found = [obj.cluster for obj in StoreSnapshot.FromString(snapshot).objects if obj.HasField("cluster")]
    if not found:
        raise InvalidArgument("the backup holds no cluster: use another one")
    return found[0]


def _write(path: Path, data: bytes) -> None:
    path.unlink(missing_ok=True)
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)


async def _begin(node: Node, options: RestoreRequest.Options, cluster: Cluster, file: Path, backup: Backup) -> None:
    record = await addresses.new_record(options)
    issued = await asyncio.to_thread(restored_identity, cluster)
    await node.take_identity(issued)
    record.data_path_port = cluster.data_path_port
    record.managers.add(node_id=issued.node_id, address=record.advertise_address)
    node.record = record
    node.bootstrap = BootstrapOptions(InitRequest(), b"", file, backup.header.index)
    await node.manager.start(node.manager_config)
    await enter_session(node)
    if cluster.spec.encryption.auto_lock_managers:
        await node.until_keys_locked()
