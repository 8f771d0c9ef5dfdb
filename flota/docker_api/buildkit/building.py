"""Runs one build: fetches the inputs from the client, sends them to this node's worker, and reports progress."""

import asyncio
import copy
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from functools import partial
from typing import TYPE_CHECKING

from flota.docker_api.buildkit import client, ssh
from flota.docker_api.buildkit.connections import Sessions
from flota.docker_api.buildkit.progress import Progress, Steps
from flota.docker_api.buildkit.requests import Wanted
from flota.rpc.errors import InvalidArgument
from flota.rpc.uploads import exchange
from flota.specs.dockerfile.context_paths import EVERYTHING
from flota.specs.dockerfile.parser import LARGEST
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import BuildImageRequest, BuildQuestion, Image

if TYPE_CHECKING:
    import grpc.aio

    from flota.v1.local_pb2_grpc import AgentAsyncStub

_DOCKERIGNORE = ".dockerignore"
type _Reader = Callable[[Sequence[str]], AsyncIterator[bytes]]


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
            # No client reads the progress of a cancelled build.
            if isinstance(error, Exception):
                await self._progress.tell(self._steps.end(_words(error)))
            raise
        await self._progress.tell(self._steps.end())
        return image

    async def _image(self, agent: AgentAsyncStub) -> Image:
        wanted = self._wanted
        options = copy.deepcopy(wanted.options)
        options.answers = True
        session = await self._sessions.of(wanted.session)
        # Build context name → a function that returns a tar of the given paths in that context.
        readers: dict[str, _Reader] = {}
        if wanted.upload:
            options.dockerfile = wanted.filename
            readers[""] = lambda paths: client.upload(session, wanted.upload)
        else:
            directory = client.Directory(await self._sessions.of(wanted.context_session), wanted.context_directory)
            options.dockerfile_text, ignoring = await self._definition(directory)
            options.files_on_request = True
            readers[""] = partial(directory.tar, client.patterns_of(ignoring))
        for name, (shared_over, key) in wanted.shared.items():
            directory = client.Directory(await self._sessions.of(shared_over), key)
            ignoring = (await directory.read([_DOCKERIGNORE], LARGEST)).get(_DOCKERIGNORE, b"")
            readers[name] = partial(directory.tar, client.patterns_of(ignoring))
        questions: asyncio.Queue[BuildQuestion | None] = asyncio.Queue()
        image = Image()
        async with AsyncExitStack() as stack:
            stack.callback(questions.put_nowait, None)
            requests = self._requests(options, readers, questions, partial(_answer, session=session, stack=stack))
            async with aclosing(exchange(agent.BuildImage, requests)) as messages:
                async for message in messages:
                    if message.HasField("image"):
                        image = message.image
                    elif message.HasField("question"):
                        questions.put_nowait(message.question)
                    else:
                        await self._progress.tell(self._steps.output(message.output))
        for done in (f"writing image {image.id}", *(f"naming to {name}" for name in image_names(options))):
            await self._progress.tell(self._steps.did(done))
        return image

    async def _requests(
        self,
        options: BuildImageRequest.Options,
        readers: Mapping[str, _Reader],
        questions: asyncio.Queue[BuildQuestion | None],
        answer: Callable[[BuildQuestion], Awaitable[bytes | None]],
    ) -> AsyncIterator[BuildImageRequest]:
        await self._progress.tell(self._steps.begin("[internal] load build context"))
        for note in self._wanted.notes:
            await self._progress.tell(self._steps.note(note))
        yield BuildImageRequest(options=options)
        if not options.files_on_request:
            for name, read in readers.items():
                if name:
                    yield BuildImageRequest(context=name)
                async for request in self._transfer(read([EVERYTHING])):
                    yield request
            yield BuildImageRequest(end=True)
        while (question := await questions.get()) is not None:
            if question.kind == BuildQuestion.KIND_FILES:
                async for request in self._transfer(readers[question.name](question.paths)):
                    yield request
            yield BuildImageRequest(answer=BuildImageRequest.Answer(value=await answer(question)))

    async def _transfer(self, tar: AsyncIterator[bytes]) -> AsyncIterator[BuildImageRequest]:
        size = 0
        async for part in tar:
            size += len(part)
            yield BuildImageRequest(data=part)
        await self._progress.tell(self._steps.did("transferring context:", size))

    async def _definition(self, context: client.Directory) -> tuple[bytes, bytes]:
        """Return the contents of the Dockerfile and of the .dockerignore that applies to it. Raises InvalidArgument."""
        name = self._wanted.filename
        await self._progress.tell(self._steps.begin(f"[internal] load build definition from {name}"))
        channel = await self._sessions.of(self._wanted.dockerfile_session)
        place = client.Directory(channel, self._wanted.dockerfile_directory)
        own = f"{name}{_DOCKERIGNORE}"
        found = await place.read([name, own], LARGEST)
        if name not in found:
            raise InvalidArgument(f"failed to read dockerfile: open {name}: no such file or directory")
        await self._progress.tell(self._steps.did("transferring dockerfile:", len(found[name])))
        if own not in found:
            found |= await context.read([_DOCKERIGNORE], LARGEST)
        return found[name], found.get(own, found.get(_DOCKERIGNORE, b""))


async def _answer(question: BuildQuestion, session: grpc.aio.Channel, stack: AsyncExitStack) -> bytes | None:
    """Fetch the requested secret, SSH agent or credentials from the client. Return None if the client has none.

    An SSH agent's socket stays open until `stack` closes.
    """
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
    """Return the image's fully qualified names."""
    return [str(ImageReference.parse(name).tagged()) for name in options.references]


def _words(error: Exception) -> str:
    return str(getattr(error, "details", lambda: "")() or error)
