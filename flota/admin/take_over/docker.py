"""The calls of a take-over to this machine's Docker. None of them changes or removes a volume."""

import asyncio
import os
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from typing import Any
from urllib.parse import quote

import aiohttp

from flota.admin.take_over.containers import PROJECT, Container, DockerVolume, restart_policy
from flota.docker_api.daemon_client import CALL_SECONDS, DaemonClient, connect_daemon
from flota.rpc.errors import Unavailable
from flota.terminal.failures import CommandFailed

_DEFAULT_SOCKET = "/var/run/docker.sock"
_PING_SECONDS = 10.0
# Docker prepares the whole archive of an image before it sends the first byte, and walks a container's files for sizes.
_SLOW_CALL_SECONDS = 1800.0
_DEFAULT_STOP_SECONDS = 10
_DEFAULT_CHECK_SECONDS = 30.0
_POLL_SECONDS = 0.1
_CHUNK = 1 << 20
_EMPTY_TAR = bytes(1024)


@asynccontextmanager
async def connect_docker() -> AsyncIterator[Docker]:
    """Connect to the socket in DOCKER_HOST, unless it is flota's own, or else to Docker's. Raises CommandFailed."""
    host = os.environ.get("DOCKER_HOST", "")
    if host and not host.startswith("unix://"):
        raise CommandFailed(f"invalid DOCKER_HOST {host!r}: --take-over needs this machine's Docker, at unix://PATH")
    for socket in dict.fromkeys(filter(None, (host.removeprefix("unix://"), _DEFAULT_SOCKET))):
        async with AsyncExitStack() as stack:
            with _as_command_failure():
                daemon = await stack.enter_async_context(connect_daemon(f"unix://{socket}", seconds=_PING_SECONDS))
            if not daemon.is_flota:
                yield Docker(daemon)
                return
    raise CommandFailed(f"{_DEFAULT_SOCKET} is flota's own socket: name Docker's with DOCKER_HOST=unix://PATH")


class Docker:
    """All calls raise CommandFailed."""

    def __init__(self, daemon: DaemonClient) -> None:
        self._daemon = daemon

    async def maps_users(self) -> bool:
        """Whether the owners of files differ inside and outside of containers."""
        options = (await self._get("/info", "describe itself")).get("SecurityOptions") or ()
        return any(option.startswith(("name=rootless", "name=userns")) for option in options)

    async def containers(self, *, sizes_of_project: str = "") -> list[Container]:
        async def inspect(listed: dict[str, Any]) -> Container | None:
            has_size = bool(sizes_of_project) and sizes_of_project in (listed.get("Labels") or {}).values()
            path = f"/containers/{listed['Id']}/json?size={int(has_size)}"
            found = await self._get(path, "inspect a container", _SLOW_CALL_SECONDS if has_size else CALL_SECONDS)
            return Container.of(found) if found else None

        listed = await self._get("/containers/json?all=1", "list its containers")
        containers = await asyncio.gather(*map(inspect, listed))
        return sorted(filter(None, containers), key=lambda container: container.name)

    async def volumes(self) -> dict[str, DockerVolume]:
        listed = (await self._get("/volumes", "list its volumes"))["Volumes"] or ()
        return {entry["Name"]: DockerVolume.of(entry) for entry in listed}

    async def root_directory(self) -> str:
        return str((await self._get("/info", "describe itself"))["DockerRootDir"])

    async def network_ids_and_names(self) -> set[str]:
        return {network[key] for network in await self._get("/networks", "list its networks") for key in ("Id", "Name")}

    async def network(self, name: str) -> Any:
        """Return the description of a network, or None if Docker lacks it."""
        return await self._get(f"/networks/{quote(name, safe='')}", f"inspect network {name}")

    async def image(self, reference: str) -> Any:
        """Return the description of an image, or None if Docker lacks it."""
        return await self._get(f"/images/{quote(reference, safe='/:@')}/json", f"inspect image {reference}")

    async def save_image(self, image_id: str) -> AsyncIterator[bytes]:
        path = f"/images/{image_id}/get"
        async with self._request("GET", path, f"save image {image_id}", _SLOW_CALL_SECONDS) as response:
            async for chunk in response.content.iter_chunked(_CHUNK):
                yield chunk

    async def set_restart(self, container_id: str, policy: str) -> None:
        body = {"RestartPolicy": restart_policy(policy)}
        await self._post(f"/containers/{container_id}/update", "change a restart policy", body=body)

    async def stop(self, container: Container) -> None:
        """Stop a container with its own signal and grace period."""
        grace = _DEFAULT_STOP_SECONDS if container.stop_seconds is None else container.stop_seconds
        seconds = _SLOW_CALL_SECONDS if grace < 0 else grace + CALL_SECONDS
        await self._post(f"/containers/{container.id}/stop", f"stop {container.name}", seconds)

    async def start(self, container_id: str, name: str) -> None:
        await self._post(f"/containers/{container_id}/start", f"start {name}")

    async def passes_health_check(self, container: Container) -> bool:
        """Run a container's health check now. Docker itself runs it only after an interval, by default of 30 s."""
        check = container.inspected["Config"].get("Healthcheck") or {}
        kind, *words = check.get("Test") or ["NONE"]
        if kind == "NONE":
            return True
        shell = container.inspected["Config"].get("Shell") or ["/bin/sh", "-c"]
        body = {"Cmd": [*shell, *words] if kind == "CMD-SHELL" else words}
        action = f"check the health of {container.name}"
        async with self._request("POST", f"/containers/{container.id}/exec", action, CALL_SECONDS, body=body) as answer:
            path = f"/exec/{(await answer.json())['Id']}"
        await self._post(f"{path}/start", action, body={"Detach": True})
        deadline = time.monotonic() + (check.get("Timeout", 0) / 1e9 or _DEFAULT_CHECK_SECONDS)
        while (state := await self._get(f"{path}/json", action)) and state["ExitCode"] is None:
            # A check may hang while its program starts. As in Docker, it has then failed.
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(_POLL_SECONDS)
        return bool(state) and state["ExitCode"] == 0

    async def connect(self, container: Container, network: str) -> None:
        body = {"Container": container.id, "EndpointConfig": {}}
        await self._post(f"/networks/{network}/connect", f"connect {container.name} to {network}", body=body)

    async def disconnect(self, container: Container, network: str) -> None:
        body = {"Container": container.id, "Force": True}
        await self._post(f"/networks/{network}/disconnect", f"disconnect {container.name} from {network}", body=body)

    async def rename(self, container: Container, name: str) -> None:
        await self._post(f"/containers/{container.id}/rename?name={quote(name)}", f"rename {container.name}")

    async def create_container(self, name: str, image: str, program: str) -> None:
        body = {"Image": image, "Cmd": [program], "HostConfig": {"NetworkMode": "none"}}
        await self._post(f"/containers/create?name={quote(name)}", f"create container {name}", body=body)

    async def remove_container(self, container: Container) -> None:
        await self._delete(f"/containers/{container.id}", f"remove {container.name}")

    async def create_empty_image(self, reference: str) -> None:
        """Create an image without files, unless Docker has one of that name."""
        if await self.image(reference) is None:
            repository, _, tag = reference.partition(":")
            path = f"/images/create?fromSrc=-&repo={quote(repository)}&tag={quote(tag)}"
            async with self._request(
                "POST", path, f"create image {reference}", CALL_SECONDS, body=_EMPTY_TAR
            ) as response:
                # The import ends with the response.
                await response.read()

    async def remove_image(self, reference: str) -> None:
        await self._delete(f"/images/{quote(reference, safe='/:')}", f"remove image {reference}")

    async def create_volume(self, name: str, project: str) -> None:
        """Create a volume, with Compose's labels if Compose has named it."""
        key = name.removeprefix(f"{project}_")
        labels = {PROJECT: project, "com.docker.compose.volume": key} if key != name else {}
        await self._post("/volumes/create", f"create volume {name}", body={"Name": name, "Labels": labels})

    async def _delete(self, path: str, action: str) -> None:
        async with self._request("DELETE", path, action, CALL_SECONDS, may_be_missing=True):
            pass

    async def _get(self, path: str, action: str, seconds: float = CALL_SECONDS) -> Any:
        """Return the response's JSON, or None if there is no such object."""
        with _as_command_failure():
            return await self._daemon.get(path, action, seconds, may_be_missing=True)

    async def _post(self, path: str, action: str, seconds: float = CALL_SECONDS, body: object = None) -> None:
        async with self._request("POST", path, action, seconds, body=body):
            pass

    @asynccontextmanager
    async def _request(
        self, method: str, path: str, action: str, seconds: float, *, body: object = None, may_be_missing: bool = False
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        with _as_command_failure():
            request = self._daemon.request(method, path, action, seconds, body=body, may_be_missing=may_be_missing)
            async with request as response:
                yield response


@contextmanager
def _as_command_failure() -> Iterator[None]:
    try:
        yield
    except Unavailable as error:
        raise CommandFailed(str(error)) from None
