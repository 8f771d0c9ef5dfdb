"""The parts of a node's description and usage that are read from disks and other files.

A thread reads them, so that heartbeats continue with the last values while a disk hangs.
"""

import asyncio
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from flota.base.background import until_any_set
from flota.base.timer_alignment import aligned
from flota.integrations.take_over_journal import handed_back
from flota.overlay.kernel.namespaces import sysctl
from flota.v1.types_pb2 import GenericResource, RemovedVolume, Volume
from flota.worker.calls.reboots import installs_packages, is_reboot_required
from flota.worker.runtime.configuration import cdi
from flota.worker.volumes.calls import all_described
from flota.worker.volumes.store import Volumes

# Seconds between checks for changes that other programs have made.
_POLL_INTERVAL = 2.0
# Seconds for which further changes of volumes are collected.
_DEBOUNCE = 0.05


@dataclass(frozen=True)
class DiskFacts:
    """One reading. Readings that differ only in `space` are equal, as it is no part of the description."""

    volumes: tuple[Volume, ...] = ()
    removed_volumes: tuple[RemovedVolume, ...] = ()
    devices: tuple[GenericResource, ...] = ()
    reboot_required: bool = False
    installs_packages: bool = False
    ip_forward_off: bool = False
    handed_back: tuple[str, ...] = ()
    space: os.statvfs_result | None = field(default=None, compare=False)


class DiskFactsReader:
    """Keeps `current` up to date. Await `refresh` once, and then keep `run` running."""

    def __init__(self, state_directory: Path, volumes: Volumes, devices: cdi.Reader) -> None:
        self._state_directory = state_directory
        self._volumes = volumes
        self._devices = devices
        self._loop = asyncio.get_running_loop()
        self._volumes_changed = asyncio.Event()
        self._volumes_changed.set()
        self.current = DiskFacts()

    def note_volume_change(self) -> None:
        """Have the volumes read again soon. Any thread may call this."""
        self._loop.call_soon_threadsafe(self._volumes_changed.set)

    async def run(self, changed: Callable[[], None]) -> None:
        """Call `changed` after each change, until cancelled. Raises OSError."""
        while True:
            await until_any_set(self._volumes_changed, limit=aligned(_POLL_INTERVAL))
            if self._volumes_changed.is_set():
                await asyncio.sleep(_DEBOUNCE)
            before = self.current
            await self.refresh()
            if self.current != before:
                changed()

    async def refresh(self) -> None:
        """Raises OSError."""
        volumes_changed = self._volumes_changed.is_set()
        self._volumes_changed.clear()
        try:
            self.current = await asyncio.to_thread(self._read, volumes_changed)
        except OSError:
            self._volumes_changed.set()
            raise

    def _read(self, volumes_changed: bool) -> DiskFacts:
        volumes, removed = self.current.volumes, self.current.removed_volumes
        self._volumes.write_errors.check()
        if self._volumes.directory_changed() or volumes_changed:
            self._volumes.drop_stale_users()
            volumes, removed = tuple(all_described(self._volumes)), tuple(self._volumes.identities.removed)
        space = None
        with suppress(OSError):
            space = os.statvfs(self._state_directory)
        devices = tuple(cdi.offered(self._devices.read()))
        ip_forward_off = sysctl("ipv4.ip_forward") == "0"
        projects = tuple(handed_back(self._state_directory))
        return DiskFacts(
            volumes, removed, devices, is_reboot_required(), installs_packages(), ip_forward_off, projects, space
        )
