"""Events of this node's containers, images and volumes for `docker events`: keeps the latest, and streams new ones."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Mapping

from google.protobuf.timestamp_pb2 import Timestamp

from flota.base.wall_time import wall_time_ns
from flota.rpc.batches import as_sent
from flota.v1.containers_pb2 import ContainerEvent, PlainContainer
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import TaskStatus
from flota.worker.tasks.state_machine import READY, RUNNING, STARTING, is_over

# The same number of events that Docker keeps.
_REMEMBERED = 256


class History:
    """Stores recent events and streams new ones. Call all methods on the event loop."""

    def __init__(self) -> None:
        # With their times in nanoseconds. They are serialized, because a task with a range of ports takes megabytes.
        self._events: deque[tuple[int, bytes]] = deque(maxlen=_REMEMBERED)
        self._listeners: set[asyncio.Queue[ContainerEvent]] = set()
        # The last observed status of each task.
        self._seen: dict[str, TaskStatus] = {}

    def record(
        self,
        action: str,
        container: PlainContainer,
        network: Network | None = None,
        attributes: Mapping[str, str] | None = None,
    ) -> None:
        """Record an event of a container, or of its connection to `network` if that is given."""
        event = ContainerEvent(action=action, container=container, network=network, attributes=attributes)
        self._publish(event)

    def record_object(self, kind: str, action: str, actor: str, **attributes: str) -> None:
        """Record an event of an image, a volume or a network."""
        self._publish(
            ContainerEvent(action=action, thing=ContainerEvent.Thing(kind=kind, id=actor), attributes=attributes)
        )

    def _publish(self, event: ContainerEvent) -> None:
        if event.HasField("container"):
            event.container.task.spec.container.registry_auth = ""
        event.at.seconds, event.at.nanos = divmod(wall_time_ns(), 1_000_000_000)
        self._events.append((event.at.ToNanoseconds(), event.SerializeToString()))
        for queue in self._listeners:
            queue.put_nowait(event)

    def record_task(self, action: str, task: Task, attributes: Mapping[str, str] | None = None) -> None:
        """Record an event of a task's container, with the status from the last call of `observed`."""
        event = ContainerEvent(action=action, attributes=attributes)
        event.container.task.CopyFrom(task)
        event.container.task.status.CopyFrom(self._seen.get(task.id, task.status))
        self._publish(event)

    def restore(self, task_id: str, status: TaskStatus) -> None:
        """Set a task's last status from an earlier worker, without recording events."""
        self._seen[task_id] = status

    def observed(self, task: Task, status: TaskStatus) -> None:
        """Record the events that follow from a task's new status."""
        before = self._seen.get(task.id, TaskStatus())
        self._seen[task.id] = status
        for action in actions(before, status):
            self.record_task(action, task)

    def forgotten(self, task: Task) -> None:
        """Record that a task has been removed."""
        if self._seen.get(task.id, TaskStatus()).state >= READY:
            self.record_task("destroy", task)
        self._seen.pop(task.id, None)

    async def events(self, since: Timestamp | None, *, in_batches: bool = False) -> AsyncIterator[ContainerEvent]:
        """Yield the past events from `since` on, then an empty marker event, and then new events."""
        queue: asyncio.Queue[ContainerEvent] = asyncio.Queue()
        self._listeners.add(queue)
        try:
            if since is not None:
                first = since.ToNanoseconds()
                past = [data for at, data in self._events if at >= first]
                for message in as_sent(map(ContainerEvent.FromString, past), in_batches=in_batches):
                    yield message
            yield ContainerEvent()
            while True:
                yield await queue.get()
        finally:
            self._listeners.discard(queue)


def actions(before: TaskStatus, now: TaskStatus) -> list[str]:
    """Return the Docker event actions between two statuses of a task, in order."""
    found = []
    if before.state < READY <= now.state <= RUNNING:
        found.append("create")
    if now.container.pid and not before.container.pid:
        found.append("start")
    if (health := health_action(before, now)) is not None:
        found.append(health)
    if is_over(now.state) and not is_over(before.state) and now.HasField("container"):
        found.append("die")
    return found


def health_action(before: TaskStatus, now: TaskStatus) -> str | None:
    """Return the health_status event action if the container's health has changed; otherwise None."""
    if is_over(now.state):
        return "health_status: unhealthy" if now.container.unhealthy and not before.container.unhealthy else None
    if now.unready != before.unready:
        return f"health_status: {'unhealthy' if now.unready else 'healthy'}"
    # Only a task with a health check reports STARTING with a PID. Other tasks get no "healthy" event.
    begun = before.state == STARTING and before.container.pid
    return "health_status: healthy" if begun and now.state == RUNNING and not now.unready else None
