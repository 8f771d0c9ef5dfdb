"""Creates, finds and lists this node's standalone containers. container.py manages the lifecycle of each."""

import asyncio
import copy
import re
import secrets
from collections.abc import Coroutine, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from random import SystemRandom
from typing import Any

from flota.base.background import cancel
from flota.rpc.errors import AlreadyExists, FailedPrecondition, FlotaError, InvalidArgument, NotFound
from flota.specs.generated_names import made_up_name
from flota.specs.networks.network_options import BRIDGE, PREDEFINED, SHARED
from flota.v1.containers_pb2 import PlainContainer
from flota.v1.objects_pb2 import Network, Task
from flota.v1.types_pb2 import Mount, TaskStatus
from flota.worker.images.errors import ImageNotFound
from flota.worker.runtime.container import ContainerError, ContainerState
from flota.worker.runtime.runtime import Runtime
from flota.worker.standalone import anonymous_volumes
from flota.worker.standalone.bridges import Bridges
from flota.worker.standalone.container import StandaloneContainer
from flota.worker.standalone.history import History
from flota.worker.standalone.network_connections import add_own_alias, check_endpoint, check_together
from flota.worker.standalone.records import Records
from flota.worker.tasks.dependencies import TaskDependencies
from flota.worker.tasks.state_machine import ASSIGNED

_NAME = re.compile("[a-zA-Z0-9][a-zA-Z0-9_.-]*")


class Containers:
    """This node's standalone containers. Call `start` first, with the containers that the runtime adopted."""

    def __init__(
        self, directory: Path, parts: TaskDependencies, bridges: Bridges, history: History, runtime: Runtime
    ) -> None:
        """Records are stored in `directory`, and `history` receives the events. Raises OSError.

        `parts` are the same dependencies as for tasks, except that containers can be restarted.
        """
        self._parts = parts
        self.bridges = bridges
        bridges.on_event = self._record_network_event
        self._runtime = runtime
        self._records = Records(directory, PlainContainer)
        self._remembered = {record.task.id: record for record in self._records.all()}
        self._random = SystemRandom()
        self._containers: dict[str, StandaloneContainer] = {}
        self._history = history
        self._relinking: set[asyncio.Task[None]] = set()

    @property
    def ids(self) -> set[str]:
        """The ids of all stored containers, including those with unreadable records. For use before `start`."""
        return {*self._remembered, *self._records.unreadable}

    @property
    def stored(self) -> list[Task]:
        """The stored containers, before `start`."""
        return [record.task for record in self._remembered.values()]

    def start(self, found: Mapping[str, ContainerState]) -> None:
        """Resume supervising the containers of an earlier worker."""
        for record in self._remembered.values():
            # The machine may have joined or left a cluster since the record was written.
            record.task.node_id = self._parts.node.id
            mounted = _mounted(self._parts, record.task, missing=True)
            self._parts.images.hold(record.task.id, record.image_id, *mounted)
            container = self._add(record)
            # The overlay still has the name that the container had when it was attached.
            self.bridges.rename(container.record.task)
            container.resume(found.get(container.id))

    def set_node(self, node_id: str) -> None:
        """Update the containers' node ID after the machine has joined a cluster, or left one (empty ID)."""
        for container in self._containers.values():
            container.record.task.node_id = node_id

    async def stop(self) -> None:
        """Stop supervising the containers, because the worker stops. They keep running."""
        await asyncio.gather(*(container.leave() for container in self._containers.values()))
        await cancel(*self._relinking)
        await self._records.flush()

    def shut_down(self) -> list[Coroutine[Any, Any, bool]]:
        """Return one coroutine per container that stops it for a machine shutdown.

        The containers stay stopped until `cancel_shutdown` or the next boot.
        """
        return [container.shut_down() for container in self._containers.values()]

    def cancel_shutdown(self) -> None:
        """Restart containers according to their restart policies, after a cancelled shutdown."""
        for container in self._containers.values():
            container.cancel_shutdown()

    async def stop_on_swarm_networks(self) -> None:
        """Stop the containers on swarm networks, because the machine has left its swarm. Their files are kept."""
        here = {network.id for network in self.bridges.all()} | {*PREDEFINED}
        gone = [
            container
            for container in self._containers.values()
            if any(network not in here and not network.startswith(SHARED) for network in container.networks)
        ]
        await asyncio.gather(*(container.stop() for container in gone))

    # Queries.

    def all(self) -> list[PlainContainer]:
        """Return the current state of all containers, including their addresses."""
        return [self.shown(container) for container in self._containers.values()]

    def shown(self, container: StandaloneContainer) -> PlainContainer:
        """Return a container's current state for the API, without registry credentials."""
        shown = copy.deepcopy(container.record)
        shown.task.spec.container.registry_auth = ""
        shown.ClearField("stop")
        shown.restarting = container.is_restarting
        if (health := container.health) is not None:
            shown.health.CopyFrom(health)
        del shown.task.networks[:]
        shown.task.networks.extend(container.wiring.shown())
        return shown

    def tasks(self) -> Iterable[tuple[Task, TaskStatus]]:
        """Yield each container's task and status. May be called from another thread."""
        for container in list(self._containers.values()):
            yield container.record.task, container.record.task.status

    def get(self, container_id: str) -> StandaloneContainer | None:
        """Return the container with this full ID, or None."""
        return self._containers.get(container_id)

    def find(self, container_id: str) -> StandaloneContainer:
        """Return the container with this full ID. Raises NotFound."""
        container = self._containers.get(container_id)
        if container is None:
            raise NotFound(f"No such container: {container_id}")
        return container

    # Creating and renaming.

    async def create(self, wanted: PlainContainer) -> StandaloneContainer:
        """Create a container without starting it.

        Raises AlreadyExists, ImageNotFound, InvalidArgument, FailedPrecondition.
        """
        record = copy.deepcopy(wanted)
        task = record.task
        task.id = task.id or secrets.token_hex(32)
        task.node_id = self._parts.node.id
        name = task.service_annotations.name or made_up_name(self._random, self._is_taken)
        self._require_free(name)
        task.service_annotations.name = name
        task.obeys_firewall = True
        task.status.Clear()
        task.status.state = ASSIGNED
        task.meta.created_at.GetCurrentTime()
        task.status.timestamp.CopyFrom(task.meta.created_at)
        if not task.spec.networks:
            task.spec.networks.add(target=BRIDGE)
        check_together([wanted.target for wanted in task.spec.networks])
        for network in task.spec.networks:
            check_endpoint(network)
            add_own_alias(task, network)
        record.image_id = self._parts.images.here(task.spec.container.image)
        self._parts.images.hold(task.id, record.image_id, *_mounted(self._parts, task))
        container = self._add(record)
        try:
            await anonymous_volumes.make(self._runtime.volumes, task)
            await self._records.save(task.id, record)
        except (OSError, FlotaError) as error:
            del self._containers[task.id]
            self._parts.images.release(task.id)
            if isinstance(error, FlotaError):
                raise
            await self._runtime.volumes.release(task.id)
            await anonymous_volumes.remove(self._runtime.volumes, task)
            raise FailedPrecondition(f"the container's record could not be saved: {error}") from None
        self._record_event("create", record)
        return container

    async def rename(self, container: StandaloneContainer, name: str) -> None:
        """Raises AlreadyExists, InvalidArgument, OSError."""
        if not name:
            raise InvalidArgument("Neither old nor new names may be empty")
        self._require_free(name)
        container.record.task.service_annotations.name = name
        await self._records.save(container.id, container.record)
        self.bridges.rename(container.record.task)
        self._record_event("rename", container.record)

    def _require_free(self, name: str) -> None:
        if not _NAME.fullmatch(name):
            raise InvalidArgument(f"Invalid container name ({name}), only [a-zA-Z0-9][a-zA-Z0-9_.-]* are allowed")
        for container in self._containers.values():
            if container.name == name:
                raise AlreadyExists(
                    f'Conflict. The container name "/{name}" is already in use by container "{container.id}". You have '
                    "to remove (or rename) that container to be able to reuse that name."
                )

    def _is_taken(self, name: str) -> bool:
        return any(container.name == name for container in self._containers.values())

    def _add(self, record: PlainContainer) -> StandaloneContainer:
        container = StandaloneContainer(
            record, self._parts, self.bridges, self._records, self._record_event, self._remove, self._task_of
        )
        self._containers[container.id] = container
        return container

    async def _remove(self, container_id: str, with_volumes: bool) -> None:
        volumes = self._runtime.volumes
        if not with_volumes:
            try:
                await anonymous_volumes.keep(volumes, self._runtime.anonymous_volumes(container_id))
            except OSError as error:
                raise ContainerError(f"what is in volumes of {container_id} cannot be kept: {error}") from None
        await self._parts.containers.remove(container_id)
        if with_volumes:
            with suppress(OSError):
                await anonymous_volumes.remove(volumes, self._containers[container_id].record.task)
        self._parts.images.release(container_id)
        del self._containers[container_id]

    def _task_of(self, container_id: str) -> Task | None:
        container = self._containers.get(container_id)
        return container.record.task if container is not None else None

    def _record_event(self, action: str, record: PlainContainer) -> None:
        self._history.record(action, record)
        for other in self._containers.values() if action == "start" else ():
            if any(link.container_id == record.task.id for link in other.record.links):
                work = asyncio.create_task(other.neighbours.follow(record.task.id), name=f"container {other.id}: links")
                self._relinking.add(work)
                work.add_done_callback(self._relinking.discard)

    async def links_settled(self) -> None:
        """Wait until legacy links point to the current addresses of the containers that have started."""
        if self._relinking:
            await asyncio.wait(self._relinking)

    def _record_network_event(self, container_id: str, action: str, network: Network) -> None:
        if (container := self._containers.get(container_id)) is not None:
            self._history.record(action, container.record, network)


def _mounted(parts: TaskDependencies, task: Task, *, missing: bool = False) -> Iterator[str]:
    """Yield the IDs of the images that a container mounts. Raises ImageNotFound, unless `missing` is set."""
    for mount in task.spec.container.mounts:
        if mount.type == Mount.TYPE_IMAGE:
            with suppress(*([ImageNotFound] if missing else [])):
                yield parts.images.here(mount.source)
