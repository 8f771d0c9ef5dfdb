"""The dependencies of task controllers: the node's runtime, images and networks, and facts about the node.

They are protocols, so that controllers can be tested without a kernel (tests/unit/worker).
"""

import socket
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from flota.base.fairness import FairLimiter
from flota.overlay import Sandbox
from flota.v1.containers_pb2 import HostOptions
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskStatus
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.container import Container, Exit, PlacedFile, Running
from flota.worker.runtime.exec_spec import Execution
from flota.worker.runtime.processes import Completed
from flota.worker.tasks.deferred_cleanup import Endings
from flota.worker.tasks.secret_files import SecretFiles
from flota.worker.tasks.template import NodeFacts
from flota.worker.volumes.leases import Leases

# Tasks that are being attached to their networks at the same time: on the node, and of one stack.
_MAX_ATTACHMENTS, _MAX_STACK_ATTACHMENTS = 128, 32


class Image(Protocol):
    """An image on this node."""

    @property
    def id(self) -> str:
        """sha256:… of its configuration."""
        ...

    @property
    def config(self) -> ImageConfig:
        """Its configuration: the defaults of its containers."""
        ...

    @property
    def layers(self) -> tuple[str, ...]:
        """Directories of the layer store, lowest first."""
        ...

    @property
    def references(self) -> tuple[str, ...]:
        """Its NAME:TAG and NAME@DIGEST on this node."""
        ...


class Images(Protocol):
    """worker/images."""

    async def provide(self, reference: str, credentials: Callable[[], Awaitable[str]] = ...) -> Image:
        """This node's image, else the registry's, pulled with `credentials`.

        Raises ImageNotFound or another FlotaError.
        """
        ...

    async def refresh(self, reference: str, credentials: Callable[[], Awaitable[str]] = ...) -> str:
        """Replace this node's image of a tag by the registry's newer one; a warning if that fails."""
        ...

    def here(self, reference: str) -> str:
        """The id of an image on this node. Raises ImageNotFound."""
        ...

    def hold(self, user: str, *image_ids: str) -> None:
        """Let `user` reference these images, and no others: they are not removed."""
        ...

    def release(self, user: str) -> None:
        """Drop the references of `user`."""
        ...


class Containers(Protocol):
    """worker/runtime."""

    def warm_up(self) -> None: ...
    async def create(self, container: Container) -> None: ...
    async def launch(self, container_id: str) -> Running: ...
    def is_alive(self, container_id: str) -> bool: ...
    async def wait(self, container_id: str) -> Exit: ...
    async def signal(self, container_id: str, number: int) -> None: ...
    async def execute(self, container_id: str, argv: Sequence[str], *, limit: float) -> Completed: ...
    async def run_hook(self, container_id: str, wanted: Execution, *, limit: float) -> Completed: ...
    async def share_lease(self, holder_id: str, container_id: str) -> None: ...
    async def append_log(self, source_id: str, container_id: str) -> None: ...
    async def renew_files(self, container_id: str, files: tuple[PlacedFile, ...]) -> bool: ...
    async def edit_hosts(self, container_id: str, change: Callable[[str], str]) -> None: ...
    async def remove(self, container_id: str, *, keep_log: bool = False, keep_files: bool = False) -> None: ...


class Networks(Protocol):
    """overlay."""

    async def attach(self, task: Task) -> Sandbox: ...
    async def close(self, task_id: str) -> None: ...
    async def detach(self, task_id: str) -> None: ...


class Dialer(Protocol):
    """overlay, for HTTP and TCP health checks."""

    @property
    def listen_address(self) -> str: ...
    async def connect(self, task: Task, address: str, port: int) -> socket.socket: ...


async def _no_credentials(task_id: str) -> str:
    return ""


async def _never_restarted_here(task_id: str, status: TaskStatus, timeout_seconds: float) -> bool:
    return True


async def _no_archive(task: Task, status: TaskStatus) -> None:
    pass


@dataclass(frozen=True)
class TaskDependencies:
    """The dependencies, shared by all controllers of a node."""

    images: Images
    containers: Containers
    networks: Networks
    payloads: SecretFiles
    node: NodeFacts
    # Registry credentials for a task's image from the managers' credential helpers; "" = none. Raises nothing.
    credentials: Callable[[str], Awaitable[str]] = _no_credentials
    # Whether an ended container may be started again (worker/standalone): it keeps its files, and its references to its
    # image and volumes.
    again: bool = False
    # Whether a program's input stays open when an attached client leaves.
    keeps_input: bool = False
    # Of a container without a service.
    options: HostOptions | None = None
    # Whether the managers will deal with a crashed task, or none answers within so many seconds
    # (worker/local_failure_detection.py).
    managers_take_over: Callable[[str, TaskStatus, float], Awaitable[bool]] = _never_restarted_here
    # Keeps the log of a task whose files are about to be deleted. Raises nothing.
    archive_log: Callable[[Task, TaskStatus], Awaitable[None]] = _no_archive
    endings: Endings = field(default_factory=Endings)
    # The overlay serves attachments in their order of arrival, so a stack's backlog has to wait here.
    attachments: FairLimiter = field(default_factory=lambda: FairLimiter(_MAX_ATTACHMENTS, _MAX_STACK_ATTACHMENTS))
    # None for containers without a service.
    leases: Leases | None = None
    # None where no task has an HTTP or TCP health check.
    dialer: Dialer | None = None
