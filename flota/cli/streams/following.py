"""Ends a command that only follows something once nobody reads its output, although it has nothing to write."""

import asyncio
import sys
from collections.abc import Coroutine
from typing import Any

from flota.terminal.output.closed_streams import is_unread

_CHECK_SECONDS = 0.25


async def while_read(*printers: Coroutine[Any, Any, None]) -> None:
    """Run `printers` until one of them ends or fails. Raises BrokenPipeError if standard output is closed first."""
    tasks = [asyncio.create_task(printer) for printer in printers]
    try:
        while True:
            ended, _ = await asyncio.wait(tasks, timeout=_CHECK_SECONDS, return_when=asyncio.FIRST_COMPLETED)
            for task in ended:
                task.result()
            if ended:
                return
            if is_unread(sys.stdout):
                raise BrokenPipeError
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
