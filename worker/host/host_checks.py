"""Periodically checks the host state that the worker depends on, and repairs it or reports a node condition.

docs/reference/host.md lists all of that state. Other components check HAProxy (reverse_proxy/) and the network's
settings and rules (overlay/reconciliation/kernel_repair.py).
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial

import structlog

from flota.base import conditions
from flota.base.background import to_the_end
from flota.base.conditions import Code
from flota.worker.host import kernel_settings
from flota.worker.runtime.cgroups.helper_groups import HelperGroups
from flota.worker.runtime.host_repairs import HostRepairs
from flota.worker.runtime.machine import RuntimeUnavailable, is_system_service

_log = structlog.get_logger("host")
_INTERVAL = 10.0


class HostChecks:
    """One instance per worker, in a swarm or not."""

    def __init__(self, repairs: HostRepairs, helpers: HelperGroups) -> None:
        # A check that cannot repair a problem returns a description of it, or raises an error.
        self._checks: dict[str, Callable[[], Awaitable[str | None]]] = {
            "the setup of control groups": repairs.repair_cgroups,
            "limiting the memory of helper programs": partial(asyncio.to_thread, helpers.repair),
            "the container runtime": repairs.refresh_programs,
            "AppArmor": repairs.check_confinement,
        }
        if is_system_service():
            self._checks["raising kernel limits"] = partial(asyncio.to_thread, kernel_settings.raise_sysctls)
            self._checks["loading kernel modules"] = partial(asyncio.to_thread, kernel_settings.missing_modules)
        self._failures: dict[str, str | None] = {}

    async def run(self) -> None:
        """Repeat `check` until cancelled."""
        while True:
            await asyncio.sleep(_INTERVAL)
            # Finish the checks even if cancelled. A late repair could recreate cgroups that the stopping worker has
            # removed.
            await to_the_end(self.check())

    async def check(self) -> None:
        """Run all checks once."""
        for subject, check in self._checks.items():
            try:
                failure = await check()
            except (OSError, RuntimeUnavailable) as error:
                failure = str(error) or "it timed out"
            if not failure:
                conditions.clear(Code.COMPONENT_FAILING, subject)
            else:
                conditions.report(Code.COMPONENT_FAILING, subject, failure)
                if failure != self._failures.get(subject):
                    _log.warning("a check of the host failed", check=subject, reason=failure)
            self._failures[subject] = failure
