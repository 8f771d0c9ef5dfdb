"""Sends a swarm's backup to the daemon."""

from collections.abc import AsyncIterator
from typing import BinaryIO

from flota.v1.local_pb2 import RestoreRequest

_PART = 1 << 20


async def restore_requests(options: RestoreRequest.Options, file: BinaryIO) -> AsyncIterator[RestoreRequest]:
    """Yield the request stream for Local.Restore."""
    yield RestoreRequest(options=options)
    while data := file.read(_PART):
        yield RestoreRequest(data=data)
