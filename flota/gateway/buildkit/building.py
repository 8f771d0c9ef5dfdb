"""Runs one build: gets from the client what it needs, has this node's worker build, and tells of the progress."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

from flota.gateway.buildkit import client, ssh
from flota.gateway.buildkit.connections import Sessions
from flota.gateway.buildkit.progress import Progress, Steps
from flota.gateway.buildkit.requests import Wanted
from flota.rpc.errors import InvalidArgument
from flota.specs.dockerfile.parser import LARGEST
from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import BuildImageRequest, BuildQuestion, Image

if TYPE_CHECKING:
    import grpc.aio

    from flota.v1.local_pb2_grpc import AgentAsyncStub

_IGNORING = ".dockerignore"


class Building:
    """One build."""

    def __init__(self, wanted: Wanted, sessions: Sessions, progress: Progress, build: str) -> None:
        self._wanted = wanted
        self._sessions = sessions
        self._progress = progress
        self._steps = Steps(build)

    async def run(self, agent: AgentAsyncStub) -> Image:
        """Build, and return the image. Raises FlotaError, AioRpcError."""
        try:
            image = await self._image(agent)
        except BaseException as error:
            # A cancelled build has no reader any longer.
            if isinstance(error, Exception):
                await self._progress.tell(self._steps.end(_words(error)))
            raise
        await self._progress.tell(self._steps.end())
        return image

    async def _image(self, agent: AgentAsyncStub) -> Image:
        wanted = self._wanted
        options = BuildImageRequest.Options()
        options.CopyFrom(wanted.options)
        options.answers = True
        session = await self._sessions.of(wanted.session)
        if wanted.upload:
            options.dockerfile = wanted.filename
            contexts = {"": client.upload(session, wanted.upload)}
        else:
            directory = client.Directory(await self._sessions.of(wanted.context_session), wanted.context_directory)
            options.dockerfile_text, ignoring = await self._definition(directory)
            contexts = {"": directory.tar(client.patterns_of(ignoring))}
        for name, (shared_over, key) in wanted.shared.items():
            directory = client.Directory(await self._sessions.of(shared_over), key)
            ignoring = (await directory.read([_IGNORING], LARGEST)).get(_IGNORING, b"")
            contexts[name] = directory.tar(client.patterns_of(ignoring))
        answers: asyncio.Queue[BuildImageRequest | None] = asyncio.Queue()
        going = agent.BuildImage(self._requests(options, contexts, answers))
        image = Image()
        async with AsyncExitStack() as stack:
            stack.callback(answers.put_nowait, None)
            stack.callback(going.cancel)
            async for message in going:
                if message.HasField("image"):
                    image = message.image
                elif message.HasField("question"):
                    answer = BuildImageRequest.Answer(value=await _answer(message.question, session, stack))
                    answers.put_nowait(BuildImageRequest(answer=answer))
                else:
                    await self._progress.tell(self._steps.output(message.output))
        for done in (f"writing image {image.id}", *(f"naming to {name}" for name in image_names(options))):
            await self._progress.tell(self._steps.did(done))
        return image

    async def _requests(
        self,
        options: BuildImageRequest.Options,
        contexts: Mapping[str, AsyncIterator[bytes]],
        answers: asyncio.Queue[BuildImageRequest | None],
    ) -> AsyncIterator[BuildImageRequest]:
        yield BuildImageRequest(options=options)
        await self._progress.tell(self._steps.begin("[internal] load build context"))
        for note in self._wanted.notes:
            await self._progress.tell(self._steps.note(note))
        size = 0
        for name, context in contexts.items():
            if name:
                yield BuildImageRequest(context=name)
            async for part in context:
                size += len(part)
                yield BuildImageRequest(data=part)
        await self._progress.tell(self._steps.did("transferring context:", size))
        yield BuildImageRequest(end=True)
        while (answer := await answers.get()) is not None:
            yield answer

    async def _definition(self, context: client.Directory) -> tuple[bytes, bytes]:
        """The Dockerfile, and what its .dockerignore says. Raises InvalidArgument."""
        name = self._wanted.filename
        await self._progress.tell(self._steps.begin(f"[internal] load build definition from {name}"))
        channel = await self._sessions.of(self._wanted.dockerfile_session)
        place = client.Directory(channel, self._wanted.dockerfile_directory)
        own = f"{name}{_IGNORING}"
        found = await place.read([name, own], LARGEST)
        if name not in found:
            raise InvalidArgument(f"failed to read dockerfile: open {name}: no such file or directory")
        await self._progress.tell(self._steps.did("transferring dockerfile:", len(found[name])))
        if own not in found:
            found |= await context.read([_IGNORING], LARGEST)
        return found[name], found.get(own, found.get(_IGNORING, b""))


async def _answer(question: BuildQuestion, session: grpc.aio.Channel, stack: AsyncExitStack) -> bytes | None:
    """None if the client has no such thing. The socket of an SSH agent lasts as long as the stack."""
    name = question.name
    if question.kind == BuildQuestion.KIND_SECRET:
        return (await client.secrets(session, [name])).get(name)
    found = {}
    if question.kind == BuildQuestion.KIND_SSH_AGENT:
        found = await stack.enter_async_context(ssh.agents(session, [name]))
    elif question.kind == BuildQuestion.KIND_CREDENTIALS:
        found = await client.credentials(session, [name])
    return found[name].encode() if name in found else None


def image_names(options: BuildImageRequest.Options) -> list[str]:
    """The image's names in full."""
    return [str(ImageReference.parse(name).tagged()) for name in options.references]


def _words(error: Exception) -> str:
    return str(getattr(error, "details", lambda: "")() or error)
