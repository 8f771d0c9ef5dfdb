"""The worker's swarm, for the components that exist before the machine joins one and after it leaves."""

from collections.abc import Callable

from flota.rpc.auth.identity import Identity
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.v1.checks_pb2 import CheckNodeResponse
from flota.v1.dispatcher_pb2 import AttachNetworkRequest
from flota.v1.local_pb2 import AgentStatusResponse
from flota.v1.objects_pb2 import NodeDescription, Task
from flota.v1.process_pb2 import WorkerConfig
from flota.v1.types_pb2 import TaskStatus
from flota.worker.cluster.cluster_components import ClusterComponents
from flota.worker.volumes.users import ServiceUsers, service_users


class CurrentSwarm:
    """Passes each call on to the running membership, and has the answer for a machine without one."""

    def __init__(self, config: WorkerConfig, description: NodeDescription) -> None:
        """`description` describes the machine while it has no membership."""
        self.config = config
        self._description = description
        # Set while the machine is a member of a swarm.
        self.components: ClusterComponents | None = None

    async def stop(self) -> None:
        """Stop the membership's components, if there are any."""
        components, self.components = self.components, None
        if components is not None:
            await components.stop()

    def status(self) -> AgentStatusResponse:
        """Return the node's description, and the state of its session."""
        if self.components is None:
            return AgentStatusResponse(description=self._description)
        session = self.components.session
        return AgentStatusResponse(
            description=self.components.description.current,
            session=session.connected,
            session_error=session.error,
            removed=session.removed,
            round_trip_ms=round(1000 * session.round_trip) if session.connected else 0,
        )

    def is_manager(self) -> bool:
        """Whether the node is a manager."""
        return self.components is not None and self.components.is_manager

    def is_connected(self) -> bool:
        """Whether the node has a session with a manager."""
        return self.components is not None and self.components.session.connected

    def membership(self) -> tuple[Identity, str]:
        """Return the node's identity and data path address. Raises FailedPrecondition."""
        if self.components is None:
            raise FailedPrecondition("this node is in no swarm")
        return self.components.identity, self.config.data_path_address

    async def managers_take_over(self, task_id: str, status: TaskStatus, timeout_seconds: float) -> bool:
        """Return whether the managers will replace a crashed task."""
        # Without its components the worker is still starting, and lacks the networks and secrets for a restart.
        return self.components is None or await self.components.autonomy.managers_take_over(
            task_id, status, timeout_seconds
        )

    async def credentials(self, task_id: str) -> str:
        """Return the registry credentials for a task's image, or ""."""
        return await self.components.session.registry_auth(task_id) if self.components is not None else ""

    async def volume_users(self, tasks: Callable[[], list[Task]], names: list[str]) -> ServiceUsers:
        """Return the services that use these volumes."""
        if not self.config.identity_directory or not names:
            return ServiceUsers()
        if self.components is None:
            return ServiceUsers(doubt="the worker is starting")
        return await service_users(names, self.components.session.volume_users, tasks)

    async def kept_volumes(self, names: list[str]) -> dict[str, str]:
        """Ask the managers which of these volumes they keep. Raises FlotaError."""
        if not self.config.identity_directory:
            return {}
        if self.components is None:
            raise Unavailable("the worker is starting")
        return await self.components.session.kept_volumes(names)

    async def attach_network(self, request: AttachNetworkRequest) -> str:
        """Ask the managers for a standalone container's place on a network. Raises FlotaError."""
        if self.components is None:
            raise FailedPrecondition("this node is in no swarm, and on none of its networks")
        return await self.components.session.attach_network(request)

    async def describe_addresses(self) -> None:
        """Describe the node with its present addresses and routes."""
        if self.components is not None:
            await self.components.describe_addresses()

    def refresh_description(self) -> None:
        """Describe the node again."""
        if self.components is not None:
            self.components.description.refresh()

    async def check_node(self) -> CheckNodeResponse:
        """Have the leader check this node's networks. Raises FlotaError."""
        if self.components is None:
            raise FailedPrecondition("this node is in no swarm")
        return await self.components.session.check_node()
