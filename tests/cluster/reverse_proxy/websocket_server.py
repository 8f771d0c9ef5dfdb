"""A WebSocket server behind the reverse proxy: websocket_server.py PORT. Echoes each message after its hostname.

On SIGTERM it closes all open WebSockets with GOING_AWAY.
"""

import asyncio
import signal
import socket
import sys

from aiohttp import WSCloseCode, web


async def main(port: int) -> None:
    opened: set[web.WebSocketResponse] = set()

    async def healthy(request: web.Request) -> web.Response:
        return web.Response()

    async def talk(request: web.Request) -> web.WebSocketResponse:
        websocket = web.WebSocketResponse()
        await websocket.prepare(request)
        opened.add(websocket)
        async for message in websocket:
            await websocket.send_str(f"{socket.gethostname()} {message.data}")
        opened.discard(websocket)
        return websocket

    application = web.Application()
    application.add_routes([web.get("/healthy", healthy), web.get("/", talk)])
    runner = web.AppRunner(application)
    await runner.setup()
    await web.TCPSite(runner, "0.0.0.0", port).start()
    terminated = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
    await terminated.wait()
    await asyncio.gather(*(websocket.close(code=WSCloseCode.GOING_AWAY) for websocket in opened))
    await runner.cleanup()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
