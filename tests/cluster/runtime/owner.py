"""A process that owns a Runtime: it creates the given containers, prints their ids, and waits to be killed.

Arguments: directory, cgroup parent, then one shell line per container (World assigns the ids). A container whose line
starts with `create:` is not started.
"""

import asyncio
import sys
from pathlib import Path

from flota.base import logging
from tests.cluster.runtime.world import RuntimeHost


async def main(directory: Path, cgroup_parent: str, lines: list[str]) -> None:
    world = RuntimeHost(directory, cgroup_parent, made=True)
    runtime = world.runtime()
    await runtime.start()
    for line in lines:
        container = world.container("/bin/sh", "-c", line.removeprefix("create:"))
        await runtime.create(container)
        pid = 0 if line.startswith("create:") else (await runtime.launch(container.id)).pid
        print(container.id, pid, flush=True)
    print("ready", flush=True)
    await asyncio.Event().wait()


# Log to stderr, because the test reads stdout. The first runtime on a machine logs that it has tuned the cgroups.
logging.configure("owner")
asyncio.run(main(Path(sys.argv[1]), sys.argv[2], sys.argv[3:]))
