"""Lets one swarm at a time create a repository.

Two `restic init` at once both write a key and the configuration. The later configuration replaces the earlier, and
whatever was written under that is lost. The swarms therefore queue by Lamport's bakery algorithm, which needs neither
clocks nor conditional writes: each writes the marker PREFIX-ID, and if it sees another, also PREFIX-ID-TICKET.
"""

import asyncio
import hashlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from flota.integrations.restic.target_files import TargetFiles

_POLL_INTERVAL = 1.0


@asynccontextmanager
async def turn_to_create(
    files: TargetFiles, path: str, exists: Callable[[], Awaitable[object]], lost_after: float
) -> AsyncIterator[None]:
    """Wait until no other swarm is creating the repository at `path`, or until it `exists`. Raises ResticError.

    A swarm that takes more than `lost_after` seconds counts as lost.
    """
    prefix, own = f".flota-init-{hashlib.sha256(path.encode()).hexdigest()[:16]}-", secrets.token_hex(8)

    async def tickets() -> dict[str, int]:
        # A swarm without a ticket goes first. The names are sorted, so a ticket replaces that 0.
        markers = (name.removeprefix(prefix).partition("-") for name in await files.names(prefix))
        return {id: int(ticket) if ticket.isdecimal() else 0 for id, _, ticket in markers if id != own}

    async def wait_for(other: str, ticket: int) -> None:
        deadline = asyncio.get_running_loop().time() + lost_after
        while ((await tickets()).get(other, ticket + 1), other) < (ticket, own) and not await exists():
            if asyncio.get_running_loop().time() >= deadline:
                for name in await files.names(prefix + other):
                    await files.unmark(name)
                return
            await asyncio.sleep(_POLL_INTERVAL)

    async with AsyncExitStack() as stack:
        await files.mark(prefix + own)
        stack.push_async_callback(files.unmark, prefix + own)
        if others := await tickets():
            ticket = max(others.values()) + 1
            await files.mark(name := f"{prefix}{own}-{ticket}")
            stack.push_async_callback(files.unmark, name)
            for other, _ in sorted((await tickets()).items(), key=lambda item: item[::-1]):
                await wait_for(other, ticket)
        yield
