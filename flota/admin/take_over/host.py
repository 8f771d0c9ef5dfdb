"""The effects that a take-over and a hand-back share, on this machine's Docker and on the swarm."""

import asyncio
import os
import socket
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

from flota.admin.take_over import guard
from flota.admin.take_over.containers import Container
from flota.admin.take_over.docker import Docker
from flota.admin.take_over.journal import FormerState, Journal, Journals
from flota.base.background import to_the_end
from flota.client.stacks import actions
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session
from flota.v1.local_pb2 import InfoResponse

# A node releases a removed service's published ports a moment after its tasks, and Docker needs them to start.
_START_SECONDS = 10.0
_DEPENDENCY_SECONDS = 300.0
_POLL_SECONDS = 0.25


async def local_node(session: Session, command: str) -> InfoResponse:
    """Describe the session's node. Raises CommandFailed unless `command` runs there, and as root."""
    if session.elsewhere:
        raise BadFlag(f"{command} needs the Docker of its own machine: run it there, without a context or --host")
    info = await session.info()
    if info.description.hostname != socket.gethostname():
        raise BadFlag(f"{command} needs the Docker of its own machine: run it on {info.description.hostname}")
    if os.geteuid() != 0:
        raise CommandFailed(f"{command} works on Docker's volumes, so it needs root: run it with sudo")
    return info


@dataclass
class RealHost:
    """See `steps.Host` for the methods."""

    session: Session
    docker: Docker
    journals: Journals
    project: str

    def save(self, journal: Journal) -> None:
        self.journals.write(self.project, journal)

    def say(self, text: str) -> None:
        # Output that cannot be written must not keep Docker's containers from starting again.
        with suppress(OSError):
            echo(text)

    async def containers(self) -> list[Container]:
        return await self.docker.containers()

    async def set_restart(self, container_id: str, policy: str) -> None:
        await self.docker.set_restart(container_id, policy)

    async def stop(self, containers: Sequence[Container]) -> None:
        if names := [container.name for container in containers if container.is_running]:
            self.say(f"Stopping {', '.join(names)} in Docker")
        # Docker completes a stop without its client, and ignores a start until then.
        results = await to_the_end(asyncio.gather(*map(self.docker.stop, containers), return_exceptions=True))
        for failure in filter(None, results):
            raise failure

    async def start(self, container: FormerState) -> None:
        await self._await_dependencies(container.id)
        deadline = time.monotonic() + _START_SECONDS
        while time.monotonic() < deadline:
            with suppress(CommandFailed):
                return await self.docker.start(container.id, container.name)
            await asyncio.sleep(_POLL_SECONDS)
        return await self.docker.start(container.id, container.name)

    async def _await_dependencies(self, container_id: str) -> None:
        """Wait as Compose does. After a failure or the deadline, the container is better off started than not."""
        with suppress(TimeoutError):
            async with asyncio.timeout(_DEPENDENCY_SECONDS):
                said = ""
                while awaited := await self._awaited_by(container_id):
                    if awaited != said:
                        self.say(f"Waiting for {awaited}")
                    said = awaited
                    await asyncio.sleep(_POLL_SECONDS)

    async def _awaited_by(self, container_id: str) -> str:
        """Return the name of a running container that does not yet meet this one's `depends_on`, or ""."""
        own = {container.id: container for container in await self.containers() if container.project == self.project}
        if container_id not in own or own[container_id].is_running:
            return ""
        for other in (other for other in own.values() if other.is_running):
            condition = own[container_id].dependencies.get(other.service)
            if condition == "service_completed_successfully":
                return other.name
            if condition == "service_healthy" and not (other.is_unhealthy or await self._is_healthy(other)):
                return other.name
        return ""

    async def _is_healthy(self, container: Container) -> bool:
        with suppress(CommandFailed):
            return await self.docker.passes_health_check(container)
        return False

    async def lift_guard(self) -> None:
        await guard.lift(self.docker, self.project)

    async def remove_stack(self) -> None:
        await actions.remove(self.session, self.project)
