"""A web server behind the reverse proxy: server.py PORT. Responds with its hostname and the request as JSON.

Connections stay open until the client closes them. On SIGTERM it finishes active requests and closes idle connections.
"""

import asyncio
import json
import signal
import socket
import sys


async def main(port: int) -> None:
    idle: set[asyncio.StreamWriter] = set()
    stopping = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            while not stopping.is_set():
                idle.add(writer)
                first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
                idle.discard(writer)
                headers = {name.lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
                if "upgrade" in headers:
                    # After the upgrade, the connection carries raw bytes, like a WebSocket.
                    writer.write(b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n")
                    while chunk := await reader.read(100):
                        writer.write(chunk)
                    return
                await reader.readexactly(int(headers.get("content-length", "0")))
                method, path, _ = first.split()
                answer = {"host": socket.gethostname(), "method": method, "path": path, "headers": headers}
                body = json.dumps(answer).encode()
                head = f"HTTP/1.1 200 OK\r\nX-Host: {socket.gethostname()}\r\nContent-Length: {len(body)}\r\n\r\n"
                writer.write(head.encode() + body)
                await writer.drain()
        except (OSError, EOFError):
            pass
        finally:
            idle.discard(writer)
            writer.close()

    server = await asyncio.start_server(serve, "", port, backlog=1024)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    await stopping.wait()
    server.close()
    for writer in list(idle):
        writer.close()
    await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
