"""Records kept-files.json. Run it with the Python of `disks.release(FOLDER, "0.11.0", with_tests=True)`, and with -I.

It plays each history in that release's simulation. tests/simulation/orchestration/stored_swarms.py reads the result.
"""

import json
from base64 import b64encode
from pathlib import Path

from flota.worker.tasks.journal import _records
from tests.simulation.orchestration import test_image_volumes as stories
from tests.simulation.virtual_time import run


async def empty(world):
    pass


async def written(world):
    await world.write()


async def inherited(world):
    await world.write()
    await world.crash()


async def stopped(world):
    await inherited(world)
    await world.edit(lambda spec: setattr(spec, "stopped", True))


async def seeded(world):
    await stories.write_beside_the_images_files(world)


async def reduced(world):
    await world.edit(stories.replicas(3))
    await world.edit(lambda spec: (stories.new_image(spec), stories.replicas(1)(spec)))
    await world.write()


def text_of(data):
    return b64encode(data).decode()


def state_of(machine):
    tasks = machine.kernel.places.states
    return {
        "journal": [
            text_of(record.SerializeToString())
            for known in machine._journal.open().values()
            for record in _records(known)
        ],
        "running": list(machine.kernel.programs),
        "directories": {
            str(data.relative_to(tasks)): {file.name: file.read_text() for file in data.iterdir()}
            for data in sorted(tasks.glob("*/volumes/*/_data"))
        },
    }


async def play(history):
    async with stories.scene() as (world,):
        await history(world)
        return {
            "time": world.clock.now(),
            "index": world.store.index,
            "store": text_of(b"".join(world.store.snapshot()())),
            "machines": {machine.id: state_of(machine) for machine in world.machines},
        }


if __name__ == "__main__":
    states = {history.__name__: run(play(history)) for history in (empty, written, inherited, stopped, seeded, reduced)}
    Path(__file__).with_name("kept-files.json").write_text(json.dumps(states, indent=1) + "\n")
