"""What nodes answer about the sources of bind mounts."""

import asyncio

from flota.rpc.errors import FailedPrecondition
from flota.v1.volume_transfers_pb2 import CheckTaskResponse


def having(node_ids, slow="", other_engine="", local=""):
    """Answer as nodes of which only these have /srv, and none has /missing. It is shared, except on `local`."""

    async def check(asked, checked):
        await asyncio.sleep(60 if asked.id in slow else 0)
        paths = {mount.source for mount in checked.spec.container.mounts if not mount.bind_create_source}
        if "/missing" in paths or ("/srv" in paths and asked.id not in node_ids):
            raise FailedPrecondition("no such path")
        return CheckTaskResponse(
            has_other_engine=asked.id in other_engine, shared_sources=() if asked.id in local else paths
        )

    return check
