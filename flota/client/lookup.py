"""Resolves user input (id, name or the beginning of an id) to one object.

The daemon decides what matches, in Docker's order: an id, then a name, then a unique prefix of an id.
"""

from collections.abc import Awaitable, Callable, Iterable
from itertools import batched

from flota.client.errors import ClientError, Lines, Missing, NodeOnly, not_found, status_of
from flota.client.names import suggestion_from
lazy from flota.client.session import Session
lazy from flota.specs.versions import later_versions, with_number
lazy from flota.v1.control_pb2 import (
    GetConfigRequest,
    GetNetworkRequest,
    GetNodeRequest,
    GetSecretRequest,
    GetServiceRequest,
    GetTaskRequest,
)
lazy from flota.v1.objects_pb2 import Config, Network, Node, Secret, Service, Task

# Concurrent look-ups.
_BATCH_SIZE = 20


async def _asked[T](session: Session, kind: str, wanted: str, call: Awaitable[T]) -> T:
    try:
        return await call
    except Exception as error:
        if status_of(error) != "NOT_FOUND":
            raise
    raise Missing(not_found(kind, wanted, await suggestion_from(session, wanted, kind)))


async def every[T](session: Session, find: Callable[[Session, str], Awaitable[T]], wanted: Iterable[str]) -> list[T]:
    """The object for each of `wanted`, in order. Raises the first failure."""
    found: list[T] = []
    for words in batched(wanted, _BATCH_SIZE):
        found += await session.gather(*(find(session, word) for word in words))
    return found


async def each[T](
    session: Session, find: Callable[[Session, str], Awaitable[T]], wanted: Iterable[str]
) -> tuple[list[T], list[Lines]]:
    """The objects found for `wanted`, in order, and the error for each other one."""

    async def one(session: Session, word: str) -> T | ClientError:
        try:
            return await find(session, word)
        except ClientError as failure:
            return failure
        except Exception as error:
            if status_of(error) in ("", "UNAVAILABLE"):
                raise
            return session.failure(error)

    answers = await every(session, one, wanted)
    found = [answer for answer in answers if not isinstance(answer, ClientError)]
    return found, [answer.lines for answer in answers if isinstance(answer, ClientError)]


async def service(session: Session, wanted: str) -> Service:
    """Find a service. Raises Missing."""
    request = GetServiceRequest(service_id=wanted)
    return (await _asked(session, "service", wanted, session.control.GetService(request))).service


async def node(session: Session, wanted: str) -> Node:
    """Find a node by ID, hostname or ID prefix. `self` is the connected node. Raises Missing."""
    request = GetNodeRequest(node_id=await own_node_id(session) if wanted == "self" else wanted)
    return (await _asked(session, "node", wanted, session.control.GetNode(request))).node


async def own_node_id(session: Session) -> str:
    """Return the id of the connected daemon's node. Raises ClientError if the node is not in a swarm."""
    if not session.one_node:
        raise NodeOnly(f"name a node: {session.host} is a swarm, where no node is `self`")
    node_id = (await session.info()).node_id
    if not node_id:
        raise ClientError("this node is not part of a swarm (flota swarm init, flota swarm join)")
    return node_id


async def network(session: Session, wanted: str) -> Network:
    """Find a network. Raises Missing."""
    request = GetNetworkRequest(network_id=wanted)
    return (await _asked(session, "network", wanted, session.control.GetNetwork(request))).network


async def secret(session: Session, wanted: str, *, current: bool = False) -> Secret:
    """Find a secret. With `current`, a plain name means its current version. Raises Missing."""
    request = GetSecretRequest(secret_id=wanted, current=current)
    return (await _asked(session, "secret", wanted, session.control.GetSecret(request))).secret


async def held_versions(session: Session, kind: str, names: Iterable[str]) -> dict[str, Secret | Config]:
    """Find the newest numbered version among the secrets, or the configs, in `names`, for each plain name."""
    find: Callable[[Session, str], Awaitable[Secret | Config]] = secret if kind == "secret" else config
    found, _ = await each(session, find, with_number(names))
    return later_versions(found)


async def config(session: Session, wanted: str, *, current: bool = False) -> Config:
    """Find a config. With `current`, a plain name means its current version. Raises Missing."""
    request = GetConfigRequest(config_id=wanted, current=current)
    return (await _asked(session, "config", wanted, session.control.GetConfig(request))).config


async def task(session: Session, wanted: str) -> Task:
    """Find a task by any of its names. Raises Missing."""
    request = GetTaskRequest(task_id=wanted)
    return (await _asked(session, "task", wanted, session.control.GetTask(request))).task


async def task_or_service(session: Session, wanted: str) -> Service | Task:
    """Find a service or a task, for `service logs`. Raises Missing."""
    try:
        return await service(session, wanted)
    except Missing:
        try:
            return await task(session, wanted)
        except Missing:
            near = await suggestion_from(session, wanted, "service")
            raise Missing(not_found("service", wanted, near, f"no such task or service: {wanted}")) from None
