"""Starts a simulated swarm from a state that the code of release 0.11.0 has left. See tests/released/README.md."""

import asyncio
import json
import os
from base64 import b64decode
from pathlib import Path

from flota.manager.migrations import migrate
from flota.specs.services.service_tasks import place_of
from flota.v1.process_pb2 import TaskRecord
from flota.worker.runtime.container import Exit

_STATES = Path(__file__).parents[2] / "released/0.11.0/kept-files.json"


async def upgrade_from(world, name: str) -> str:
    """Give a world without nodes the store, journals, directories and containers. Return the id of its service."""
    state = json.loads(_STATES.read_text())[name]
    world.stop_leader()
    await asyncio.sleep(state["time"] - world.clock.now())
    world.ledger.restore([b64decode(state["store"])], state["index"])
    if (rules := getattr(world.promises, "_update_rules", None)) is not None:
        # They have not seen the failures that preceded these tasks.
        for task in world.store.tasks:
            rules._failures[task.service_id, place_of(task)] += task.restarts.attempts
    for node_id, stored in state["machines"].items():
        world.machines.append(await _machine(world, node_id, stored))
    await migrate(world.store)
    world.start_leader()
    for machine in world.machines:
        machine.start()
    await asyncio.sleep(1)
    return world.store.services.by_name("db").id


async def _machine(world, node_id, stored):
    machine = world.machine_kind(world, node_id)
    kernel = machine.kernel
    machine._journal._append(*(TaskRecord.FromString(b64decode(record)) for record in stored["journal"]))
    for directory, files in stored["directories"].items():
        (data := kernel.places.states / directory).mkdir(parents=True)
        # Only files that are newer than this folder count as written.
        os.utime(data.parent, (0, 0))
        for name, text in files.items():
            (data / name).write_text(text)
    # A worker also finds the ended containers that have left directories.
    for task_id in sorted({one.partition("/")[0] for one in stored["directories"]} - set(stored["running"])):
        kernel.take(task_id)
        kernel.exits[task_id].set_result(Exit(None, by_reboot=True))
    for task_id in stored["running"]:
        kernel._tasks[task_id] = world.store.tasks.get(task_id)
        kernel.take(task_id)
        await kernel.launch(task_id)
    return machine
