"""What operators do to the disks of the machines of restores.py. This file also runs on earlier releases."""

import asyncio
import os


async def staggered(world, order, interval):
    """Take snapshots one after another, as a hypervisor does. None in `order` stands for the managers."""
    state, images = None, {}
    for machine in order:
        if machine is None:
            state = list(world.store.snapshot()()), world.store.index
        else:
            images[machine] = machine.image_of("volumes")
        if interval:
            await asyncio.sleep(interval)
    return state, images


async def drop_attributes(machine):
    """Reboot the machine with volumes that `rsync -a` has copied."""
    await machine.lose_power()
    for path in machine.volumes.directory.rglob("*"):
        for attribute in os.listxattr(path):
            if ".flota." in attribute:
                os.removexattr(path, attribute)
    machine.boot()
