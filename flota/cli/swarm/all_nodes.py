"""Sends the same request to every node of the swarm, through the managers."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
lazy import asyncio

lazy import grpc

from flota.client.session import failure_of
from flota.specs.nodes.node_names import node_name
from flota.terminal.failures import CommandFailed
from flota.v1.control_pb2 import ListNodesRequest
lazy from flota.terminal.session import Session

# Limit of concurrent requests to nodes.
_AT_ONCE = 32


@dataclass
class Answers[T]:
    """The (hostname, response) pairs, sorted by hostname, and an error line for each node that failed."""

    given: list[tuple[str, T]] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)

    def require_all(self) -> None:
        """Raise CommandFailed if any node failed. Call this after printing the responses."""
        if self.failures:
            raise CommandFailed("not all nodes answered: " + "; ".join(sorted(self.failures)))


async def ask_all[T](session: Session, ask: Callable[[str], Awaitable[T]]) -> Answers[T]:
    """Call `ask` with each node's ID. Raises AioRpcError if the nodes cannot be listed, or all deny permission."""
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    answers: Answers[T] = Answers()
    few = asyncio.Semaphore(_AT_ONCE)
    refusals: list[grpc.aio.AioRpcError] = []

    async def one(node_id: str, name: str) -> None:
        async with few:
            try:
                answers.given.append((name, await ask(node_id)))
            except grpc.aio.AioRpcError as error:
                answers.failures.append(f"{name}: {failure_of(error, session.host)}")
                if error.code() == grpc.StatusCode.PERMISSION_DENIED:
                    refusals.append(error)

    await asyncio.gather(*(one(node.id, node_name(node)) for node in nodes))
    if refusals and len(refusals) == len(nodes):
        raise refusals[0]
    answers.given.sort(key=lambda pair: pair[0])
    return answers
