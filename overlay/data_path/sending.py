"""Sends the probes of one network and waits for their answers."""

import asyncio
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import structlog

from flota.overlay.data_path.syn import SynBatch
from flota.overlay.diagnostics.echo import Echo, EchoBatch
from flota.overlay.kernel.threads import NamespaceThreads

_log = structlog.get_logger("overlay")

# Seconds to wait for an answer.
TIMEOUT = 2.0
# Echoes are sent in slices, with a pause in seconds, so that a sample does not fill the queue of a slow link.
_SLICE, _SLICE_PAUSE = 32, 0.1
# Differs from the marker of liveness probes, which tasks drop while they are not ready.
_MARKER = b"path"


async def send_echoes(threads: NamespaceThreads, namespace: Path, echoes: Sequence[Echo]) -> set[int]:
    """Send the echoes, and return the indexes of the answered ones. Raises OverlayError, OSError."""
    if not echoes:
        return set()
    with closing(EchoBatch(_MARKER, echoes)) as batch:
        for sent in range(0, len(echoes), _SLICE):
            await asyncio.sleep(_SLICE_PAUSE if sent else 0)
            await threads.quickly_inside(namespace, lambda: batch.send(_SLICE))
        await asyncio.sleep(TIMEOUT)
        return batch.answered()


async def send_syns(threads: NamespaceThreads, address: str, ports: Sequence[int], size: int) -> set[int]:
    """Send SYNs to `ports` at this node's `address`, and return the indexes of the answered ones."""
    if not ports:
        return set()
    with closing(SynBatch(address, ports, size)) as batch:
        try:
            await threads.inside(None, batch.send)
        except OSError as error:
            # A send error says nothing about clients' connections, so it does not count as a loss.
            _log.debug("cannot probe published ports", reason=str(error))
            return set(range(len(ports)))
        await asyncio.sleep(TIMEOUT)
        return batch.answered()
