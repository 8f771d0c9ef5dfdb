"""Starts the standby DNS server (overlay/dns_standby/) when the worker stops or crashes.

Until then only a shell waits, on a pipe that closes with the worker.
"""

import asyncio
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from flota.base.deadlines import STANDBY_DNS_TIMEOUT, STOP_EXTENSION
from flota.base.processes import child


class StandbyLauncher:
    """One instance per worker. Raises OSError."""

    def __init__(self, run_directory: Path) -> None:
        program = [sys.executable, "-P", "-m", "flota.overlay.dns_standby", str(run_directory)]
        self._shell = subprocess.Popen(
            ["/bin/sh", "-c", 'read -r flag; exec "$@" $flag', "sh", *program],
            bufsize=0,
            cwd="/",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )

    async def hand_over(self, *, has_tasks: bool) -> None:
        """Start the server if tasks need it, and wait until it is ready. Call this while the worker still answers."""
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        loop, ready = asyncio.get_running_loop(), asyncio.Event()
        with self._shell.stdin as flags, self._shell.stdout as output, suppress(BrokenPipeError, TimeoutError):
            if not has_tasks:
                self._shell.kill()
                await asyncio.to_thread(self._shell.wait)
                return
            flags.write(b"--wait\n")
            loop.add_reader(output, ready.set)
            try:
                await asyncio.wait_for(ready.wait(), STANDBY_DNS_TIMEOUT)
            except TimeoutError:
                # The successor of a crashed daemon grants no extension, and the announcement matters more.
                if child.extend_stop():
                    await asyncio.wait_for(ready.wait(), STOP_EXTENSION)
            finally:
                loop.remove_reader(output)
