"""Repairs what containers need of the host, after other programs or a restart of the daemon have changed it.

worker/host/host_checks.py repeats these checks, and reports what they cannot repair.
"""

import shutil
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import structlog

from flota.base.threads import Threads
from flota.specs.limits import CGROUP_REMEDY
from flota.worker.runtime.cgroups.cgroups import Cgroups
from flota.worker.runtime.execution.oci import Program
from flota.worker.runtime.filesystem import stale_sockets
from flota.worker.runtime.filesystem.directories import Directories
from flota.worker.runtime.known_containers import KnownContainers
from flota.worker.runtime.machine import Machine, RuntimeUnavailable, inspect, refreshed
from flota.worker.runtime.security import apparmor

_log = structlog.get_logger("runtime")
_INIT = "catatonit"
_DAEMON_SOCKETS = ("docker.sock", "flota.sock")


def inspect_host(cgroup_parent: str) -> Machine:
    """Detect the machine's features and programs. Raises RuntimeUnavailable."""
    conmon = _find_conmon()
    return replace(inspect(cgroup_parent, shutil.which(_INIT) or ""), conmon=conmon)


def _find_conmon() -> str:
    if (conmon := shutil.which("conmon")) is None:
        raise RuntimeUnavailable("conmon is not installed: apt-get install conmon")
    return conmon


@dataclass
class HostRepairs:
    """The checks and repairs, which also keep `machine` current. Owned by the Runtime."""

    _containers: KnownContainers
    _directories: Directories
    _program: Program
    _profile: apparmor.DefaultProfile
    _cgroups: Cgroups
    _cgroup_thread: Threads
    _threads: Threads
    machine: Machine

    async def repair_cgroups(self) -> str:
        """Restore the parent groups and their controllers, and describe what is still missing. Raises OSError."""
        await self._cgroup_thread.call(self._cgroups.prepare)
        missing = ", ".join(self._cgroups.missing_controllers())
        return missing and f"containers cannot be limited without these cgroup controllers: {missing}; {CGROUP_REMEDY}"

    async def refresh_programs(self) -> None:
        """Detect the installed runtime programs and the online CPUs again. Raises RuntimeUnavailable, OSError."""
        self.machine = refreshed(self.machine, shutil.which(_INIT) or "")
        await self._program.refresh()
        self.machine = replace(self.machine, conmon=_find_conmon())

    async def check_confinement(self) -> str:
        """Reload the AppArmor profile if it is missing. Return a description of any remaining problem, or ""."""
        await self.ensure_profile()
        # `flota doctor` reports a machine that has never had the profile.
        if not self._profile.was_loaded:
            return ""
        if self._profile.failure:
            return f"the profile {apparmor.NAME} was unloaded, so no container starts: {self._profile.failure}"
        pids = {id: one.record.pid for id, one in self._containers.items() if not one.has_ended}

        def is_unconfined(id: str) -> bool:
            return self._program.started(id) and apparmor.has_lost_profile(pids[id], self._directories.paths(id).config)

        lost = await self._threads.call(lambda: ", ".join(id[:12] for id in sorted(pids) if is_unconfined(id)))
        return lost and (
            "a profile was unloaded, so these containers are unconfined until they are restarted "
            f"(flota service update --force): {lost}"
        )

    async def ensure_profile(self) -> None:
        """Load the AppArmor profile if it is missing."""
        await self._profile.ensure()
        if self._profile.was_loaded and not self.machine.apparmor_profile:
            self.machine = replace(self.machine, apparmor_profile=True)

    async def replace_sockets(self, run_directory: Path) -> None:
        """Mount the daemon's new sockets in adopted containers that have an earlier daemon's sockets mounted."""
        sockets = [run_directory / name for name in _DAEMON_SOCKETS]
        for container_id, one in list(self._containers.items()):
            if not one.has_ended:
                await self._replace_sockets_in(container_id, one.record.pid, sockets)

    async def _replace_sockets_in(self, container_id: str, pid: int, sockets: list[Path]) -> None:
        config = self._directories.paths(container_id).config
        try:
            for target in await self._threads.call(partial(stale_sockets.replace, pid, config, sockets)):
                _log.info("mounted the daemon's new socket in a container", container=container_id, at=str(target))
        except OSError as error:
            if self._containers.runs(container_id):
                _log.warning(
                    "a container keeps a dead socket until it is restarted", container=container_id, reason=str(error)
                )
