"""Plays one history of a volume for tests/simulation/comparison. This file also runs on earlier releases.

A history is "MOUNT: STEP; STEP…". `home` is the volume's first node, and `other` the second machine. Nobody types a
remedy. A row counts as lost if the service runs without it in the end, unless a restore has destroyed it.
"""

import asyncio

from tests.simulation.virtual_time import run
from tests.simulation.volumes.record import rows_in
from tests.simulation.volumes.restores import SnapshotWorld
from tests.simulation.volumes.snapshots import drop_attributes, staggered
from tests.simulation.volumes.stories import begin_move

_MOUNTS = {"automatic": "copies=2,every=10s,on-loss=copy", "manual": "copies=2,every=10s", "single": ""}


def outcome(history):
    return run(_play(history))


async def _play(history):
    mount, steps = history.split(": ")
    async with SnapshotWorld(1).alive(2) as world:
        await world.deploy_database("db", _MOUNTS[mount], "schedule=@every 30s" if mount == "single" else "")
        await asyncio.sleep(17)
        home = world.home_of("db")
        [other] = (machine for machine in world.machines if machine is not home)
        result = {"seconds down": 0}
        world.spawn(_count_downtime(world, result))
        for step in steps.split("; "):
            await _step(world, step, {"home": home, "other": other, "managers": None})
        await asyncio.sleep(60)
        in_use = rows_in(world.home_of("db").volumes.mountpoint("db"))
        # A service that waits for a choice has given up nothing yet.
        if world.programs(world.service_id("db")):
            result["rows lost"] = len(world.promises.on_disks("db") - set(in_use))
        if "restore" not in steps:
            result["false alarms"] = sum(len(stored.later_states) for stored in world.store.volume_homes)
        return dict(result)


async def _count_downtime(world, result):
    while True:
        await asyncio.sleep(1)
        programs = world.programs(world.service_id("db"))
        result["seconds down"] += all(program.machine.is_read_only for program in programs)


async def _step(world, step, machines):
    match step.split():
        case ["move"]:
            await begin_move(world, "db", machines["other"].id)
            await asyncio.sleep(20)
        case ["restart", name, seconds]:
            await machines[name].stop(in_order=True)
            await asyncio.sleep(int(seconds))
            machines[name].start()
        case ["off", name, seconds]:
            await machines[name].lose_power()
            await asyncio.sleep(int(seconds))
            machines[name].boot()
        case ["disk", name, *fault]:
            _fail_disk(machines[name], " ".join(fault))
        case ["rsync", name]:
            await drop_attributes(machines[name])
        case ["restore", *names]:
            order = [machines[name] for name in names]
            snapshots = await staggered(world, order, 25)
            await world.restore(snapshots, list(filter(None, order)), managers=None in order)
        case _:
            raise ValueError(f"unknown step: {step}")


def _fail_disk(machine, fault):
    if hasattr(machine, "fail_disk"):
        machine.fail_disk(fault)
    elif fault == "read-only":
        machine.set_read_only(True)
    else:
        # 0.6.0 reports a failed system disk like a failed disk of volumes, while its task writes on.
        machine.volumes.is_read_only = lambda: True
        machine.volumes.changed()
