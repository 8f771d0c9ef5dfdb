"""The Docker API server's backend: gRPC calls to this machine's flota daemon."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Coroutine, Iterable, MutableMapping
from functools import cached_property
from typing import TYPE_CHECKING, Any

import grpc.aio

from flota.base.background import cancel
from flota.rpc.channels import local_channel
from flota.rpc.forward import wrapped
from flota.rpc.idempotency import IdempotentCreates
from flota.rpc.staleness import CONSISTENCY_KEY, NEVER_STALE
from flota.v1.containers_pb2_grpc import ContainersStub
from flota.v1.control_pb2_grpc import ControlStub
from flota.v1.local_pb2_grpc import AgentStub, LocalStub
from flota.v1.logs_pb2_grpc import LogsStub
from flota.v1.objects_pb2 import Task
from flota.v1.tasks_pb2_grpc import TasksStub

if TYPE_CHECKING:
    from flota.v1.containers_pb2_grpc import ContainersAsyncStub
    from flota.v1.control_pb2_grpc import ControlAsyncStub
    from flota.v1.local_pb2_grpc import AgentAsyncStub, LocalAsyncStub
    from flota.v1.logs_pb2_grpc import LogsAsyncStub
    from flota.v1.tasks_pb2_grpc import TasksAsyncStub

_KEPT_WARNINGS = 256


class ImageWarnings:
    """The last warning for each recently resolved digest, and for each name that could not be resolved.

    A warning is held until the client next creates or updates a service with that image. The response of /distribution
    has no field for warnings, and Docker's client does not print that endpoint's errors.
    """

    def __init__(self) -> None:
        self._warnings: OrderedDict[str, str] = OrderedDict()

    def note(self, key: str, warning: str) -> None:
        """Set the warning for a digest or name. An empty `warning` clears it."""
        self._warnings.pop(key, None)
        if warning:
            self._warnings[key] = warning
        if len(self._warnings) > _KEPT_WARNINGS:
            self._warnings.popitem(last=False)

    def take(self, image: str) -> list[str]:
        """Return and remove the warning for a service's image."""
        warning = self._warnings.pop(image.rpartition("@")[2], "")
        return [warning] if warning else []


def _never_stale(path: str, begin: Callable[..., Any], *arguments: Any, metadata: Any = (), **options: Any) -> Any:
    return begin(*arguments, metadata=(*(metadata or ()), (CONSISTENCY_KEY, NEVER_STALE)), **options)


class Backend:
    """gRPC stubs that share one channel to the daemon's socket. The owner must call `close`."""

    def __init__(
        self, host: str, channel: grpc.aio.Channel | None = None, cluster: grpc.aio.Channel | None = None
    ) -> None:
        """`cluster` is a separate channel for calls to the managers, if those calls bypass the daemon."""
        self.host = host
        self.channel = channel or local_channel(host, [IdempotentCreates()])
        self.cluster = cluster or self.channel
        self.image_warnings = ImageWarnings()
        # For each stack that Docker's client has begun to deploy: the services that its file is known to have.
        self.deployed_services: dict[str, set[str]] = {}
        self._kept: set[asyncio.Task[None]] = set()

    @cached_property
    def control(self) -> ControlAsyncStub:
        """The managers' control API. Without a quorum a read fails, because Docker's API cannot mark it as stale."""
        return ControlStub(wrapped(self.cluster, _never_stale))

    @cached_property
    def last_known(self) -> ControlAsyncStub:
        """The control API for this node's own containers. Without a quorum, a manager reads its own state."""
        return ControlStub(self.cluster)

    @cached_property
    def logs(self) -> LogsAsyncStub:
        """Logs of tasks."""
        return LogsStub(self.cluster)

    @cached_property
    def tasks(self) -> TasksAsyncStub:
        """The API for exec, attach and stats of tasks."""
        return TasksStub(self.cluster)

    @cached_property
    def containers(self) -> ContainersAsyncStub:
        """The API for all containers on this machine. Works without managers."""
        return ContainersStub(self.channel)

    @cached_property
    def local(self) -> LocalAsyncStub:
        """This machine's daemon."""
        return LocalStub(self.channel)

    @cached_property
    def agent(self) -> AgentAsyncStub:
        """This machine's worker."""
        return AgentStub(self.channel)

    async def permit(self, path: str, name: str = "") -> None:
        """Raise AioRpcError unless the user may call the gRPC method `path`.

        Endpoints that make no gRPC call use this for authorization. This base class allows everything.
        """

    async def may_read_commands(self, task: Task) -> bool:
        """Whether the user may see the command lines that users run in the container."""
        return True

    async def check_logs(self, task: Task) -> None:
        """Raise PermissionDenied unless the user may read the container's log."""

    async def hide_passwords(self, all_options: Iterable[MutableMapping[str, str]]) -> None:
        """Hide the passwords in these options of volumes or log drivers in place, unless the user is an admin."""

    def keep(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Keep running `work` in the background after the request has been answered. `close` cancels it."""
        task = asyncio.create_task(work, name=name)
        self._kept.add(task)
        task.add_done_callback(self._kept.discard)

    async def release(self) -> None:
        """Called at the end of the request for which this backend was made."""

    async def close(self) -> None:
        """Cancel background work, close the channel."""
        await cancel(*self._kept)
        await self.channel.close()
