"""Which services name this node's volumes. Managers know; without them the tasks that the node remembers tell."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, field

from flota.rpc.errors import FlotaError, Unsupported
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount

# Seconds for the managers' answer: volumes can be listed and removed without them.
_LIMIT = 3.0


@dataclass(frozen=True)
class ServiceUsers:
    """`services` by the volume's name. `doubt` says why there may be more; empty if there are none."""

    services: Mapping[str, list[str]] = field(default_factory=dict)
    doubt: str = ""


async def no_services(names: list[str]) -> ServiceUsers:
    """For a machine in no swarm."""
    return ServiceUsers()


async def service_users(
    names: list[str],
    ask: Callable[[list[str]], Awaitable[Mapping[str, list[str]]]],
    tasks: Callable[[], Iterable[Task]],
) -> ServiceUsers:
    """`ask` asks the managers; `tasks` gives this node's, ended ones too, with templates expanded."""
    try:
        async with asyncio.timeout(_LIMIT):
            return ServiceUsers(await ask(names))
    except Unsupported:
        # A leader of an older release will never answer.
        doubt = ""
    except (FlotaError, TimeoutError) as error:
        doubt = str(error) or "no manager answers"
    services: dict[str, set[str]] = {}
    for task in tasks():
        for mount in task.spec.container.mounts:
            if mount.type == Mount.TYPE_VOLUME and task.service_id:
                services.setdefault(mount.source, set()).add(task.service_annotations.name)
    return ServiceUsers({name: sorted(users) for name, users in services.items()}, doubt)
