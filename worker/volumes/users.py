"""Finds the services that mount this node's volumes: from the managers, or else from the node's own tasks."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field

from flota.rpc.errors import FlotaError
from flota.specs.volumes.claims import all_mounts
from flota.v1.dispatcher_pb2 import GetVolumeUsersResponse
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount

# Timeout in seconds for the managers' response. Volumes can be listed and removed without it.
_LIMIT = 3.0


@dataclass(frozen=True)
class ServiceUsers:
    """The services by volume name. `doubt` is the reason why the list may be incomplete; empty if it is complete."""

    services: Mapping[str, list[str]] = field(default_factory=dict)
    doubt: str = ""
    # The volumes whose services mount a replacement on another node.
    replaced: Set[str] = frozenset()


async def no_services(names: list[str]) -> ServiceUsers:
    """Return no services, for a machine that is not in a swarm."""
    return ServiceUsers()


async def service_users(
    names: list[str],
    ask: Callable[[list[str]], Awaitable[GetVolumeUsersResponse]],
    tasks: Callable[[], Iterable[Task]],
) -> ServiceUsers:
    """Query the managers with `ask`, or else scan `tasks`: this node's expanded tasks, including terminated ones."""
    try:
        async with asyncio.timeout(_LIMIT):
            answered = (await ask(names)).users
        return ServiceUsers(
            {name: list(users.services) for name, users in answered.items()},
            replaced={name for name, users in answered.items() if users.is_replaced},
        )
    except (FlotaError, TimeoutError) as error:
        doubt = str(error) or "no manager answers"
    services: dict[str, set[str]] = {}
    for task in tasks():
        for mount in all_mounts(task):
            if mount.type == Mount.TYPE_VOLUME and task.service_id:
                services.setdefault(mount.source, set()).add(task.service_annotations.name)
    return ServiceUsers({name: sorted(users) for name, users in services.items()}, doubt)
