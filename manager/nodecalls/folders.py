"""Has a node create the folders of a project."""

import asyncio
from collections.abc import Sequence

from flota.manager.nodecalls.calls import NodeCalls
from flota.rpc.errors import Unavailable
from flota.v1.objects_pb2 import Node
from flota.v1.volume_transfers_pb2 import CreateFoldersRequest, CreateFoldersResponse

# Seconds.
_TIMEOUT = 15.0


async def create_folders(calls: NodeCalls, node: Node, paths: Sequence[str]) -> None:
    """Raises FlotaError."""
    request = CreateFoldersRequest(paths=paths)
    try:
        async with asyncio.timeout(_TIMEOUT + calls.transit_time(node.id)):
            await calls.ask(node.id, "/flota.v1.VolumeTransfers/CreateFolders", request, CreateFoldersResponse)
    except TimeoutError:
        raise Unavailable(f"creating {', '.join(paths)} takes more than {_TIMEOUT:g} s") from None
