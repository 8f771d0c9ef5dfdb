"""The dependencies of task controllers: the node's runtime, images and networks, and facts about the node.

They are protocols, so that controllers can be tested without a kernel (tests/unit/worker).
"""

import socket
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Protocol

from flota.base.fairness import FairLimiter
from flota.overlay import Sandbox
from flota.overlay.kernel.sock_diag import Reach
from flota.v1.containers_pb2 import HostOptions
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskStatus
from flota.worker.images.config import ImageConfig
from flota.worker.kept_files.node_files import KeptFiles
from flota.worker.runtime.configuration.exec_spec import Execution
from flota.worker.runtime.container import Container, Exit, PlacedFile, Running
from flota.worker.runtime.execution.processes import Completed
from flota.worker.tasks.deferred_cleanup import Endings
from flota.worker.tasks.secret_files import SecretFiles
from flota.worker.tasks.template import NodeFacts
from flota.worker.volumes.leases import Leases

# Limits on concurrent network attachments: per node, and per stack.
_MAX_ATTACHMENTS, _MAX_STACK_ATTACHMENTS = 128, 32


class Image(Protocol):
    """An image on this node."""

    @property
    def id(self) -> str:
        """The digest of the image's configuration (sha256:…)."""
        ...

    @property
    def config(self) -> ImageConfig:
        """The image's configuration, which has the defaults for containers."""
        ...

    @property
    def layers(self) -> tuple[str, ...]:
        """Directories of the layer store, lowest first."""
        ...

    @property
    def references(self) -> tuple[str, ...]:
        """The image's NAME:TAG and NAME@DIGEST references on this node."""
        ...


class Images(Protocol):
    """The image store (worker/images)."""

    async def provide(
        self, reference: str, credentials: Callable[[], Awaitable[str]] = ..., service_id: str = ""
    ) -> Image:
        """Return the local image, or pull it with `credentials`.

        Raises ImageNotFound or another FlotaError.
        """
        ...

    async def refresh(self, reference: str, credentials: Callable[[], Awaitable[str]] = ...) -> str:
        """Pull a tag again if the registry has a newer image. Return a warning if that fails."""
        ...

    async def find(self, reference: str) -> Image:
        """Return an image of this node. Raises ImageNotFound."""
        ...

    def here(self, reference: str) -> str:
        """The id of an image on this node. Raises ImageNotFound."""
        ...

    def hold(self, user: str, *image_ids: str) -> None:
        """Set the images that `user` references, which protects them from removal."""
        ...

    def release(self, user: str) -> None:
        """Drop the references of `user`."""
        ...


class Containers(Protocol):
    """The container runtime (worker/runtime)."""

    def warm_up(self) -> None: ...
    async def create(self, container: Container) -> bool:
        """Create the container, and return whether it starts on a new or empty volume."""
        ...

    async def launch(self, container_id: str) -> Running: ...
    def is_alive(self, container_id: str) -> bool: ...
    async def members(self, container_id: str) -> set[int]: ...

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
    """The node's networks (overlay)."""

    async def attach(self, task: Task) -> Sandbox: ...
    async def close(self, task_id: str) -> None: ...
    async def detach(self, task_id: str) -> None: ...


class Dialer(Protocol):
    """Opens connections inside a task's network namespace, for HTTP and TCP health checks."""

    @property
    def listen_address(self) -> str: ...
    async def connect(self, task: Task, address: str, port: int) -> socket.socket: ...


class Listeners(Protocol):
    """Lists a task's listening ports (overlay)."""

    async def listening_ports(self, task: Task, pids: Collection[int]) -> set[int]: ...

    async def loopback_ports(self, task: Task, pids: Collection[int]) -> set[int]: ...

    async def bound_ports(self, task: Task, pids: Collection[int]) -> dict[Reach, set[int]]: ...

    async def inner_connections(self, task: Task) -> set[int]: ...

    def holds_connections(self, task: Task) -> bool: ...

    async def hold_closed_ports(self, task: Task, is_held: bool) -> None: ...

    async def hold_inner_connections(
        self, task: Task, ports: Collection[int], front_ports: Collection[int]
    ) -> None: ...

    async def waiting_inner_connections(self, task: Task) -> set[int]: ...

    def resolving_itself(self, task: Task, *, is_checked: bool) -> AbstractContextManager[None]: ...

    def resolving_starting_tasks(self, task_id: str) -> AbstractContextManager[None]: ...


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
    files: KeptFiles
    networks: Networks
    payloads: SecretFiles
    node: NodeFacts
    # Returns registry credentials for a task's image from the managers' credential helpers, or "". Never raises.
    credentials: Callable[[str], Awaitable[str]] = _no_credentials
    # Whether the containers are standalone (worker/standalone). An exited one can be started again, so it keeps its
    # files and its references to images and volumes.
    is_standalone: bool = False
    # Whether a program's input stays open when an attached client leaves.
    keeps_input: bool = False
    # Host options of a standalone container.
    options: HostOptions | None = None
    # Returns whether the managers will replace a crashed task; False if none answers within the given seconds
    # (worker/cluster/local_failure_detection.py).
    managers_take_over: Callable[[str, TaskStatus, float], Awaitable[bool]] = _never_restarted_here
    # Archives the log of a task whose files are about to be deleted. Never raises.
    archive_log: Callable[[Task, TaskStatus], Awaitable[None]] = _no_archive
    # Lets a one-off task start on a full disk. Never raises.
    free_spare_space: Callable[[], Awaitable[None]] | None = None
    endings: Endings = field(default_factory=Endings)
    # The overlay serves attachments in FIFO order, so a stack's backlog must wait in this fair queue instead.
    attachments: FairLimiter = field(default_factory=lambda: FairLimiter(_MAX_ATTACHMENTS, _MAX_STACK_ATTACHMENTS))
    # None for standalone containers.
    leases: Leases | None = None
    # May be None if no task has an HTTP or TCP health check.
    dialer: Dialer | None = None
    # If None, tasks do not report their listening ports, and readiness does not wait for them.
    listeners: Listeners | None = None
