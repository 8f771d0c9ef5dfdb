"""A build's client, as the build sees it: it gets the output, and has secrets, SSH agents and credentials."""

import asyncio
from collections.abc import AsyncIterator

from flota.rpc.errors import FailedPrecondition
from flota.v1.local_pb2 import BuildImageMessage, BuildImageRequest, BuildQuestion

# Messages that wait for a slow client; then the build waits, too.
_AHEAD = 16


class Client:
    """`messages` has what is to be sent to the client."""

    def __init__(self, options: BuildImageRequest.Options, requests: AsyncIterator[BuildImageRequest]) -> None:
        self.options = options
        self.requests = requests
        self.messages: asyncio.Queue[BuildImageMessage] = asyncio.Queue(_AHEAD)
        self._answers: dict[tuple[int, str], bytes | None] = {}
        self._within_line = False

    async def write(self, output: bytes) -> None:
        """Output of a command."""
        self._within_line = not output.endswith(b"\n")
        await self.messages.put(BuildImageMessage(output=output))

    async def say(self, line: str) -> None:
        """A line of the builder's own."""
        await self.write(b"\n" * self._within_line + line.encode(errors="replace") + b"\n")

    def check_node_network(self, what: str) -> None:
        """Call this before a build uses the node's own network. Raises ValueError."""
        if self.options.confined_to:
            raise ValueError(f"{what} uses the node's network, which needs the role admin")

    async def secret(self, name: str) -> bytes | None:
        """None if the client has none of that name. Raises FailedPrecondition, as the following do."""
        if name in self.options.secrets:
            return self.options.secrets[name]
        return await self._ask(BuildQuestion.KIND_SECRET, name)

    async def ssh_agent(self, name: str) -> str:
        """The path of its socket on this node; empty if there is none."""
        return (
            self.options.ssh_agents.get(name) or (await self._ask(BuildQuestion.KIND_SSH_AGENT, name) or b"").decode()
        )

    async def credentials(self, registry: str) -> str:
        """As X-Registry-Auth has them; empty if there are none."""
        given = self.options.registry_auths.get(registry)
        return given or (await self._ask(BuildQuestion.KIND_CREDENTIALS, registry) or b"").decode()

    async def _ask(self, kind: "BuildQuestion.Kind.ValueType", name: str) -> bytes | None:
        if self.options.answers and (kind, name) not in self._answers:
            await self.messages.put(BuildImageMessage(question=BuildQuestion(kind=kind, name=name)))
            request = await anext(self.requests, None)
            if request is None or not request.HasField("answer"):
                raise FailedPrecondition(f"the client did not answer the question for {name}")
            self._answers[kind, name] = request.answer.value if request.answer.HasField("value") else None
        return self._answers.get((kind, name))
