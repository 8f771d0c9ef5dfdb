"""Streams from the server to a page.

They are WebSockets. A browser opens only six HTTP connections to a server, and a seventh request would wait for a
stream to end. WebSockets do not count towards that limit.
"""

import asyncio
import json
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager

from aiohttp import web

from flota.base.background import cancel

# The limits on open streams, in total and per user. Each stream renders its page again on every change.
_MAX_STREAMS, _MAX_OF_USER = 64, 16
# Seconds between pings, which keep proxies from closing an idle stream.
_HEARTBEAT_SECONDS = 20.0
_open: Counter[str] = Counter()

# Sends one event with its data, with backpressure.
type Tell = Callable[[str, object], Awaitable[None]]


@contextmanager
def counted_stream(user: str) -> Iterator[None]:
    """Count a stream or a download of the user, which may end with a closed connection. Raises HTTPTooManyRequests."""
    if _open.total() >= _MAX_STREAMS:
        raise web.HTTPTooManyRequests(text=f"{_MAX_STREAMS} pages are open already: close some")
    if user and _open[user] >= _MAX_OF_USER:
        raise web.HTTPTooManyRequests(text=f"{user} has {_MAX_OF_USER} pages open already: close some")
    _open[user] += 1
    try:
        yield
    except ConnectionError:
        # The page was closed.
        pass
    finally:
        _open[user] -= 1
        if not _open[user]:
            del _open[user]


async def stream(request: web.Request, user: str, produce: Callable[[Tell], Awaitable[None]]) -> web.StreamResponse:
    """Run `produce` until it returns or the page closes the stream. Each message is the JSON of [event, data]."""
    socket = web.WebSocketResponse(heartbeat=_HEARTBEAT_SECONDS, compress=False)

    async def tell(event: str, data: object) -> None:
        await socket.send_str(json.dumps([event, data], ensure_ascii=False))

    async def until_closed() -> None:
        async for _ in socket:
            pass

    with counted_stream(user):
        await socket.prepare(request)
        tasks = asyncio.ensure_future(produce(tell)), asyncio.ensure_future(until_closed())
        try:
            for ended in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
                ended.result()
            await socket.close()
        finally:
            await cancel(*tasks)
    return socket
