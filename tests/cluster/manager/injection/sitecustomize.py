"""Makes a manager's leader loops raise on demand. Python imports this file when its folder is on PYTHONPATH.

Each loop creates $FLOTA_TEST_FAULTS/HOSTNAME/NAME.runs while it runs, and raises while NAME.fail exists beside that.
"""

import asyncio
import os
import socket
import sys
from dataclasses import replace
from functools import partial
from importlib.machinery import PathFinder
from pathlib import Path


async def run_with_faults(folder, name, run):
    task = asyncio.create_task(run())
    try:
        while not (await asyncio.wait([task], timeout=0.2))[0]:
            if (folder / f"{name}.fail").exists():
                (folder / f"{name}.raised").touch()
                raise KeyError("injected")
            (folder / f"{name}.runs").touch()
        task.result()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def make_with_faults(group):
    folder = Path(os.environ["FLOTA_TEST_FAULTS"], socket.gethostname())
    folder.mkdir(exist_ok=True)
    first, *others = group.make()
    first.run = partial(run_with_faults, folder, group.name, partial(type(first).run, first))
    return [first, *others]


class Finder:
    def find_spec(self, name, path, target=None):
        if name != "flota.manager.leader.leader_loops":
            return None
        spec = PathFinder.find_spec(name, path)
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            groups = module.loop_groups
            module.loop_groups = lambda *given: [
                replace(group, make=partial(make_with_faults, group)) for group in groups(*given)
            ]

        spec.loader.exec_module = exec_module
        return spec


sys.meta_path.insert(0, Finder())
