"""Runs seeds and reports their failures."""

import os
import tempfile
from pathlib import Path
from unittest.mock import patch

from flota.manager.raft.core import Raft
from tests.simulation.raft.bugs import BUGS
from tests.simulation.raft.world import CoreWorld

# Syncs are real system calls, and their cost is irrelevant here.
_MEMORY = Path("/dev/shm")


def directory_in_memory() -> tempfile.TemporaryDirectory[str]:
    """A temporary directory, on a disk only if the machine has no shared memory."""
    return tempfile.TemporaryDirectory(prefix="flota-raft-", dir=_MEMORY if os.access(_MEMORY, os.W_OK) else None)


def size_of(seed: int) -> int:
    """The number of managers for a seed."""
    return (3, 5, 3, 7, 5)[seed % 5]


def core_class(bug: str = "") -> type[Raft]:
    """The core, with a seeded bug if one is named."""
    return BUGS[bug] if bug else Raft


# Allocating the full reserve in memory for each log segment would take half of a seed's CPU time.
@patch("flota.manager.raft.disk_reserve._MAX_BYTES", 64 << 10)
def run_seed(seed: int, bug: str = "") -> CoreWorld:
    """Run one seed. Raises an AssertionError that ends with the command to replay it."""
    directory = directory_in_memory()
    world = CoreWorld(seed, size_of(seed), Path(directory.name), core_class(bug))
    try:
        world.run()
    except Exception as error:
        replay = f"python -m tests.simulation.raft {seed} {size_of(seed)} {bug}".strip()
        story = "\n".join(list(world.log)[-25:])
        raise AssertionError(f"seed {seed}: {error}\n{story}\nreplay: {replay}") from error
    finally:
        for machine in world.machines.values():
            if machine.up:
                machine.storage.close()
        directory.cleanup()
    return world
