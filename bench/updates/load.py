"""The client of bench/updates/changes.py. It runs in a task, and needs only the standard library.

Arguments: a log file, and targets as LABEL,ADDRESS,PORT,HOST. Each request uses a new connection, and is a POST, which
no proxy repeats. The log gets the line `START LABEL sent` for a request, and later `START LABEL ok` or its error.
"""

import asyncio
import errno
import sys
import time
from typing import TextIO

# Requests per second and target, and the request timeout in seconds.
RATE, TIMEOUT = 3, 60


async def post(address: str, port: str, host: str) -> str:
    try:
        async with asyncio.timeout(TIMEOUT):
            reader, writer = await asyncio.open_connection(address, port)
            try:
                writer.write(f"POST / HTTP/1.0\r\nHost: {host}\r\nContent-Length: 0\r\n\r\n".encode())
                status = (await reader.read())[9:12].decode()
            finally:
                writer.close()
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, type(error).__name__)
    return "ok" if status == "200" else status or "closed"


async def record(target: str, log: TextIO) -> None:
    label, *destination = target.split(",")
    start = time.time()
    log.write(f"{start} {label} sent\n")
    log.write(f"{start} {label} {await post(*destination)}\n")


async def send(targets: list[str], log: TextIO) -> None:
    async with asyncio.TaskGroup() as requests:
        while True:
            for target in targets:
                requests.create_task(record(target, log))
                await asyncio.sleep(1 / RATE / len(targets))


if __name__ == "__main__":
    with open(sys.argv[1], "a", buffering=1) as file:
        asyncio.run(send(sys.argv[2:], file))
