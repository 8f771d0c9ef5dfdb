"""Ends a manager whose event loop computes without turning, so that the daemon starts it again.

The kernel's profiling timer counts only processor time, so a paused machine and a slow disk do not advance it. Its
signal needs no Python code, and thus also ends a hang in C code that holds the GIL, such as a regular expression.
"""

import asyncio
import faulthandler
import signal
import sys

from flota.base.deadlines import HANG_SECONDS
from flota.base.timer_alignment import aligned

_RESET_INTERVAL = 2.0


async def end_process_on_hang() -> None:
    """Run until cancelled. After HANG_SECONDS of processor time in one turn of the loop, SIGPROF ends the process."""
    # The daemon logs this process's output. Standard error could be a full pipe, on which the handler would block.
    faulthandler.register(signal.SIGPROF, sys.stdout, all_threads=True, chain=True)
    try:
        while True:
            signal.setitimer(signal.ITIMER_PROF, HANG_SECONDS + _RESET_INTERVAL)
            await asyncio.sleep(aligned(_RESET_INTERVAL))
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
