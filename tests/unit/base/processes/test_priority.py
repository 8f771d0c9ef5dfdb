"""The manager's priority is not passed on to the programs that it starts."""

import os
import subprocess
import sys

import pytest

PARENT = """
import asyncio, os
from flota.base.processes import priority, programs

async def main():
    for own_group in (True, False):
        async with programs.spawn(["cat"], timeout=30, stdin=programs.PIPE, own_group=own_group) as child:
            print(os.getpriority(os.PRIO_PROCESS, child.pid))
    print(os.getpriority(os.PRIO_PROCESS, 0))

priority.raise_own(-15)
asyncio.run(main())
"""


@pytest.mark.needs("CAP_SYS_NICE")
def test_children_get_the_original_priority():
    output = subprocess.run([sys.executable, "-c", PARENT], capture_output=True, check=True, timeout=60).stdout
    former = os.getpriority(os.PRIO_PROCESS, 0)
    assert list(map(int, output.split())) == [former, former, -15]
