"""An open-loop client: load.py SECONDS_BETWEEN PATH ADDRESS:PORT… It runs until stdin closes.

It sends requests round-robin, each on a new connection, without waiting for earlier responses. It prints "ready" at the
first response, and at the end a line of JSON with the count of each response and the errors.
"""

import asyncio
import itertools
import json
import sys
from collections import Counter

# Seconds. A response may be slow on a busy machine, but errors are reported at once.
TIMEOUT = 60.0
MAX_REQUESTS = 200


class Step:
    """The step that a request is waiting in, for error messages."""

    name = "connection"


async def ask(address: str, port: int, path: str, step: Step) -> str:
    """Send a request and return the first word of the response's last line."""
    async with asyncio.timeout(TIMEOUT):
        reader, writer = await asyncio.open_connection(address, port)
        step.name = f"answer to {writer.get_extra_info('sockname')[:2]}"
        try:
            writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
            lines = (await reader.read()).decode().splitlines()
        finally:
            writer.close()
    if not lines or " 200 " not in lines[0]:
        raise OSError(f"answered {lines[:1]!r}")
    return lines[-1].split()[0]


async def main(pause: float, path: str, targets: list[tuple[str, int]]) -> None:
    loop = asyncio.get_running_loop()
    answers: Counter[str] = Counter()
    errors: list[str] = []
    under_way: set[asyncio.Task[None]] = set()
    end = loop.run_in_executor(None, sys.stdin.read)

    async def one(target: tuple[str, int]) -> None:
        begun, step = loop.time(), Step()
        try:
            answers[await ask(*target, path, step)] += 1
            if answers.total() == 1:
                print("ready", flush=True)
        except (OSError, TimeoutError, IndexError) as error:
            # A duration of a second or more means that the first packet was lost and retransmitted.
            errors.append(f"{target[0]}:{target[1]}: {error!r} instead of {step.name}, {loop.time() - begun:.3f} s")

    due = loop.time()
    for target in itertools.cycle(targets):
        if end.done():
            break
        due = max(due + pause, loop.time() - 1)
        await asyncio.sleep(max(0, due - loop.time()))
        # Limit the requests in flight, to avoid overloading a slow machine.
        while len(under_way) >= MAX_REQUESTS:
            await asyncio.wait(under_way, return_when=asyncio.FIRST_COMPLETED)
        task = asyncio.create_task(one(target))
        under_way.add(task)
        task.add_done_callback(under_way.discard)
    await asyncio.gather(*under_way)
    print(json.dumps({"answers": answers, "errors": errors}))


if __name__ == "__main__":
    places = [target.rpartition(":") for target in sys.argv[3:]]
    asyncio.run(main(float(sys.argv[1]), sys.argv[2], [(host, int(port)) for host, _, port in places]))
