"""A client that reads the logs of tasks."""

import asyncio
from collections.abc import Callable
from pathlib import Path

from flota.rpc.channels import node_channel
from flota.v1.logs_pb2 import SubscribeLogsRequest
from flota.v1.logs_pb2_grpc import LogsStub
from flota.v1.objects_pb2 import Task
from tests.cluster.worker.machine import TIMEOUT, OneWorkerCluster
from tests.unit.manager.dispatcher.swarm import MANAGER


class Person:
    """A client that reads logs."""

    def __init__(self, cluster: OneWorkerCluster) -> None:
        self._swarm = cluster.swarm

    async def logs(
        self,
        *tasks: Task,
        follow: bool = False,
        until: int = 0,
        tail: int | None = None,
        heard: Callable[[int], None] = lambda _: None,
    ) -> list[tuple[int, str]]:
        """Return the stream and text of each log line, of `tasks` or else of the whole service.

        A non-zero `until` stops after that many lines. `heard` is called with the number of lines so far.
        """
        request = SubscribeLogsRequest()
        request.selector.task_ids.extend(task.id for task in tasks)
        request.selector.service_ids.extend([] if tasks else ["svc"])
        request.options.follow = follow
        if tail is not None:
            request.options.tail = tail
        found: list[tuple[int, str]] = []
        async with node_channel(self._swarm.identity("m9", MANAGER), self._swarm.address) as channel:
            async with asyncio.timeout(TIMEOUT):
                async for message in LogsStub(channel).SubscribeLogs(request):
                    assert not message.warnings
                    found += [(line.stream, line.data.decode()) for line in message.messages]
                    heard(len(found))
                    if until and len(found) >= until:
                        break
        return found


def touch(path: str) -> None:
    """Create a file that a container is waiting for."""
    Path(path).touch()
