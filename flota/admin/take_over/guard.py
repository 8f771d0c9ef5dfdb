"""Keeps Docker from starting a project that flota has taken over. It removes none of the project's objects.

| measure | stops |
| --- | --- |
| Each container is connected to a network that does not exist. | `start`, `restart` and `up` |
| The containers are renamed, and placeholders hold their names. | `up` after `down` |
| Placeholders hold the names under which Compose creates replacements. | `up` with a changed file or image |

Docker accepts an unknown network for a stopped container, since a swarm's network may reach the node only at the start.
Placeholders have an empty image and no labels of Compose, so they cannot run, and `down` leaves them.

Both directions derive their work from Docker's state, so either can follow an interrupted run of the other.
"""

import asyncio
import re
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from typing import Protocol

from flota.admin.take_over.containers import Container

# Docker's error shows this name: "network taken-over-by-flota not found".
MISSING_NETWORK = "taken-over-by-flota"
SUFFIX = ".taken-over"
_SHORT_ID = 12


class GuardCalls(Protocol):
    """The calls to Docker that the guard needs. They raise CommandFailed."""

    async def containers(self) -> list[Container]: ...
    async def connect(self, container: Container, network: str) -> None: ...
    async def disconnect(self, container: Container, network: str) -> None: ...
    async def rename(self, container: Container, name: str) -> None: ...
    async def create_empty_image(self, reference: str) -> None: ...
    async def remove_image(self, reference: str) -> None: ...
    async def create_container(self, name: str, image: str, program: str) -> None: ...
    async def remove_container(self, container: Container) -> None: ...


def placeholder_image(project: str) -> str:
    """Return the name of the image by which a project's placeholders are recognized."""
    return f"flota-guard:{project}"


def original_name(container: Container) -> str:
    """Return the name that a container has without the guard."""
    return container.name.removesuffix(SUFFIX)


def is_guarded(project: str, containers: Iterable[Container]) -> bool:
    """Whether any part of the project's guard exists."""
    return any(_is_placeholder(container, project) or _is_blocked(container, project) for container in containers)


async def install(docker: GuardCalls, project: str, services: Sequence[str]) -> list[str]:
    """Guard the stopped project, whose files have these services. Return the names of the placeholders."""
    containers = await docker.containers()
    own = [container for container in containers if container.project == project]
    await _all(docker.connect(container, MISSING_NETWORK) for container in own if not _is_blocked(container, project))
    await docker.create_empty_image(placeholder_image(project))
    named = (container for container in own if container.name == original_name(container))
    await _all(docker.rename(container, container.name + SUFFIX) for container in named)
    taken = {container.name for container in containers if container not in own}
    missing = sorted(set(_names_for_compose(project, own, services)) - taken)
    await _all(docker.create_container(name, placeholder_image(project), f"/{MISSING_NETWORK}") for name in missing)
    return sorted([*missing, *(container.name for container in containers if _is_placeholder(container, project))])


async def lift(docker: GuardCalls, project: str) -> None:
    """Remove whatever exists of the project's guard."""
    containers = await docker.containers()
    await _all(docker.remove_container(container) for container in containers if _is_placeholder(container, project))
    await docker.remove_image(placeholder_image(project))
    own = [container for container in containers if container.project == project]
    renamed = (container for container in own if container.name != original_name(container))
    await _all(docker.rename(container, original_name(container)) for container in renamed)
    await _all(docker.disconnect(container, MISSING_NETWORK) for container in own if _is_blocked(container, project))


def _names_for_compose(project: str, own: Sequence[Container], services: Sequence[str]) -> Iterator[str]:
    """Yield the names under which `docker compose up` would create containers."""
    for service in set(services) - {container.service for container in own}:
        yield f"{project}-{service}-1"
    for container in (container for container in own if container.service):
        names = [original_name(container)]
        # Compose 1 joins the parts with underscores, and later versions replace its containers under their own names.
        if old_style := re.fullmatch(re.escape(f"{project}_{container.service}_") + r"(\d+)", names[0]):
            names.append(f"{project}-{container.service}-{old_style[1]}")
        yield from names
        # Compose creates a replacement under this name before it removes the former container.
        yield f"{container.id[:_SHORT_ID]}_{names[-1]}"


def _is_placeholder(container: Container, project: str) -> bool:
    return container.image_name == placeholder_image(project)


def _is_blocked(container: Container, project: str) -> bool:
    return container.project == project and MISSING_NETWORK in container.networks


async def _all(calls: Iterable[Awaitable[None]]) -> None:
    """Make calls concurrently, as the project is down meanwhile. Raise the first failure once all have ended."""
    for failure in filter(None, await asyncio.gather(*calls, return_exceptions=True)):
        raise failure
