"""Asks the leader what uses secrets, configs, networks and volumes (manager/control/uses.py)."""

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import batched

import grpc
from aiohttp import web

from flota.dashboard.rendering.pages import CLUSTER, session_of
from flota.v1.control_pb2 import ListUsesRequest, ListUsesResponse

type UsesById = Mapping[str, Sequence[ListUsesResponse.Use]]

_BATCH_SIZE = 16
_TIMEOUT = 5.0
# Seconds for which answers are reused while no service changes. Other users, such as notifiers, are not watched.
_MAX_AGE = 10.0


class Uses:
    """The uses of one kind of object, as the request's user may see them. Cached for the page's updates."""

    def __init__(self, request: web.Request, kind: str, timeout: float = _TIMEOUT) -> None:
        """`kind` is secrets, configs, networks or volumes. The id of a volume is its name."""
        self._request = request
        self._kind = kind.removesuffix("s")
        self._uses: dict[str, Sequence[ListUsesResponse.Use]] = {}
        self._versions: list[int] = []
        self._expiry = 0.0
        self._timeout = timeout

    async def of(self, ids: Sequence[str]) -> UsesById:
        """Return the uses by id. An id is missing if the leader does not answer."""
        versions = [service.meta.version.index for service in self._request.app[CLUSTER].tables.services.values()]
        if versions != self._versions or time.monotonic() > self._expiry:
            self._uses = {}
            self._versions = versions
            self._expiry = time.monotonic() + _MAX_AGE
        missing = [id for id in ids if id not in self._uses]
        read = self._read_volumes if self._kind == "volume" else self._read_each
        if missing:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._timeout):
                    await read(missing)
        return self._uses

    async def _read_volumes(self, names: Sequence[str]) -> None:
        uses: dict[str, list[ListUsesResponse.Use]] = {name: [] for name in names}
        with suppress(grpc.aio.AioRpcError):
            request = ListUsesRequest(kind=self._kind, references=list(uses))
            for use in (await session_of(self._request).control.ListUses(request)).uses:
                uses[use.volume].append(use)
            self._uses.update(uses)

    async def _read_each(self, ids: Sequence[str]) -> None:
        for batch in batched(ids, _BATCH_SIZE):
            await asyncio.gather(*map(self._read, batch))

    async def _read(self, id: str) -> None:
        with suppress(grpc.aio.AioRpcError):
            request = ListUsesRequest(kind=self._kind, references=[id])
            self._uses[id] = (await session_of(self._request).control.ListUses(request)).uses
