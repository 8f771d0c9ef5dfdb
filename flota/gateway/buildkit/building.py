"""Runs one build: gets from the client what it needs, has this node's worker build, and tells of the progress."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import suppress
from typing import TYPE_CHECKING

from flota.gateway.buildkit import client, ssh
from flota.gateway.buildkit.connections import Sessions
from flota.gateway.buildkit.progress import Progress, Steps
from flota.gateway.buildkit.requests import Wanted
from flota.rpc.errors import InvalidArgument
from flota.specs.syntax.dockerfile import LARGEST, images_in, secrets_in, ssh_agents_in
from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import BuildImageRequest, Image

if TYPE_CHECKING:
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
        session = await self._sessions.of(wanted.session)
        if wanted.upload:
            options.dockerfile = wanted.filename
            return await self._built(agent, options, client.upload(session, wanted.upload))
        directory = client.Directory(await self._sessions.of(wanted.context_session), wanted.context_directory)
        options.dockerfile_text, ignoring = await self._definition(directory)
        text = options.dockerfile_text.decode(errors="replace")
        registries = set()
        for name in images_in(text, options.arguments, options.target).values():
            # The worker refuses invalid names.
            with suppress(ValueError):
                registries.add(ImageReference.parse(name).host)
        options.registry_auths.update(await client.credentials(session, sorted(registries)))
        options.secrets.update(await client.secrets(session, secrets_in(text)))
        async with ssh.agents(session, ssh_agents_in(text)) as agents:
            options.ssh_agents.update(agents)
            return await self._built(agent, options, directory.tar(client.patterns_of(ignoring)))

    async def _built(
        self, agent: AgentAsyncStub, options: BuildImageRequest.Options, context: AsyncIterator[bytes]
    ) -> Image:
        async def requests() -> AsyncIterator[BuildImageRequest]:
            yield BuildImageRequest(options=options)
            await self._progress.tell(self._steps.begin("[internal] load build context"))
            for note in self._wanted.notes:
                await self._progress.tell(self._steps.note(note))
            size = 0
            async for part in context:
                size += len(part)
                yield BuildImageRequest(data=part)
            await self._progress.tell(self._steps.did("transferring context:", size))

        going = agent.BuildImage(requests())
        image = Image()
        try:
            async for message in going:
                if message.HasField("image"):
                    image = message.image
                else:
                    await self._progress.tell(self._steps.output(message.output))
        finally:
            going.cancel()
        for done in (f"writing image {image.id}", *(f"naming to {name}" for name in image_names(options))):
            await self._progress.tell(self._steps.did(done))
        return image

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


def image_names(options: BuildImageRequest.Options) -> list[str]:
    """The image's names in full."""
    return [str(ImageReference.parse(name).tagged()) for name in options.references]


def _words(error: Exception) -> str:
    return str(getattr(error, "details", lambda: "")() or error)
