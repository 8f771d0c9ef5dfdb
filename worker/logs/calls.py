"""The call of the Agent service that deletes archived logs (proto/flota/v1/local.proto)."""

import asyncio
from collections.abc import Callable, Iterable
from typing import Any

from flota.base.files import path_checks
from flota.specs.stacks.stack_names import allows
from flota.v1.logs_pb2 import PurgeLogsResponse, PurgeNodeLogsRequest
from flota.worker.logs.archive import Archive
from flota.worker.logs.merging import TaskLog


class LogCalls:
    """Mixin for the Agent servicer, which sets the attributes below."""

    log_archive: Archive
    live_logs: Callable[[], Iterable[TaskLog]]

    async def PurgeLogs(self, request: PurgeNodeLogsRequest, context: Any) -> PurgeLogsResponse:
        """Raises OSError."""
        # Count live logs first. A task that is archived meanwhile is then counted, deleted, or both, but never missed.
        named = [log for log in self.live_logs() if log.origin is not None and log.origin.is_named_by(request.selector)]
        live = await asyncio.to_thread(lambda: sum(path_checks.exists(log.path) for log in named))
        stacks = frozenset(request.only_stacks)
        deleted, refused = await self.log_archive.purge(request.selector, lambda stack: allows(stacks, stack))
        return PurgeLogsResponse(
            deleted=len(deleted), bytes=sum(log.size for log in deleted), of_other_stacks=refused, not_archived=live
        )
