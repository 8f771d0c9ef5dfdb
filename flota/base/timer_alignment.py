"""Lets the periodic loops of a process wake up together, because a wake-up costs more than most of their work."""

import asyncio

# A timer may fire this many seconds early, because uvloop counts in milliseconds.
_TOLERANCE = 0.005


def aligned(pause: float) -> float:
    """Shorten a pause so that it ends at a whole second of the event loop's clock.

    A pause of less than a second ends at a multiple of its own length.
    """
    if pause <= _TOLERANCE:
        return pause
    return pause + _TOLERANCE - (asyncio.get_running_loop().time() + pause + _TOLERANCE) % min(pause, 1)
