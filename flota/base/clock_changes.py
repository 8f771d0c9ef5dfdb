"""The kernel's notice that the wall clock was set, or that the machine has resumed (timerfd_create(2))."""

import asyncio
import ctypes
import os
import time
from collections.abc import Callable
from contextlib import suppress

from flota.base.c_library import checked, libc

_ABSOLUTE, _CANCEL_ON_SET = 1, 2
# struct itimerspec with no interval, and the latest expiry that every architecture can express.
_NEVER = (ctypes.c_long * 4)(0, 0, 2**31 - 1 if ctypes.sizeof(ctypes.c_long) == 4 else 2**33, 0)


async def on_clock_change(changed: Callable[[], None]) -> None:
    """Call `changed` at once, and after each change. Runs until cancelled. Raises OSError."""
    loop = asyncio.get_running_loop()
    timer = checked(libc.timerfd_create(time.CLOCK_REALTIME, os.O_NONBLOCK | os.O_CLOEXEC))

    def read() -> None:
        # The read fails with ECANCELED, and the timer then reports the next change too.
        with suppress(OSError):
            os.read(timer, 8)
        changed()

    try:
        checked(libc.timerfd_settime(timer, _ABSOLUTE | _CANCEL_ON_SET, _NEVER, None))
        loop.add_reader(timer, read)
        changed()
        await loop.create_future()
    finally:
        loop.remove_reader(timer)
        os.close(timer)
