"""/build: builds images through the classic builder's API, which Docker 20.10 also uses for BuildKit builds."""

import asyncio
import base64
import codecs
from collections.abc import AsyncIterator

import grpc.aio
from aiohttp import web

from flota.docker_api import selection
from flota.docker_api.buildkit.building import Building
from flota.docker_api.buildkit.connections import SESSIONS
from flota.docker_api.buildkit.progress import Progress
from flota.docker_api.buildkit.requests import Wanted
from flota.docker_api.http import Call, Route, answer, nothing
from flota.docker_api.streams import Streaming
from flota.docker_api.translation import build as shapes
from flota.rpc.errors import FailedPrecondition, names_in, reason_of
from flota.rpc.uploads import exchange
from flota.specs.docker_api.filters import select
from flota.specs.messages.error_reasons import Reason
from flota.v1.local_pb2 import (
    BuildImageMessage,
    BuildImageRequest,
    GetBuildCacheRequest,
    Image,
    PruneBuildCacheRequest,
)


async def build(call: Call) -> web.StreamResponse:
    """Build an image from the tar in the body, or from a session's files. A client disconnect cancels the build."""
    names = call.parameters.getall("t", [])
    hosts = call.parameters.getall("extrahosts", [])
    options = shapes.options(call.parameters, names, call.request.headers.get("X-Registry-Config", ""), hosts)
    if call.query("remote") == shapes.OF_SESSION:
        return await _of_session(call, options)

    async def parts() -> AsyncIterator[BuildImageRequest]:
        yield BuildImageRequest(options=options)
        async for data in call.upload():
            yield BuildImageRequest(data=data)

    messages = exchange(call.backend.agent.BuildImage, parts())
    quiet = call.flag("q")
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    try:
        # Read the first message before sending headers, so that an early error gets its own HTTP status.
        message = await anext(messages, None)
        async with Streaming(call, "application/json", reports_errors=True) as out:
            if not quiet and (note := shapes.unused(call.parameters)):
                await out.line({"stream": note})
            while message is not None:
                if message.HasField("image"):
                    lines = (
                        [{"stream": f"{message.image.id}\n"}]
                        if quiet
                        else shapes.made(message.image, options.references)
                    )
                    for line in lines:
                        await out.line(line)
                elif not quiet and (text := decoder.decode(message.output)):
                    await out.line({"stream": text})
                message = await _next(messages)
        return out.response
    finally:
        await messages.aclose()


async def _next(messages: AsyncIterator[BuildImageMessage]) -> BuildImageMessage | None:
    """Return the next message. If a RUN fails, append the classic builder's error text, which clients look for."""
    try:
        return await anext(messages, None)
    except grpc.aio.AioRpcError as error:
        reason, run = reason_of(error), names_in(error)
        if reason is not Reason.RUN_FAILED or not run:
            raise
        command = run["command"] if run["command"].startswith("[") else f"/bin/sh -c {run['command']}"
        text = f"The command '{command}' returned a non-zero code: {run['status']}"
        raise FailedPrecondition(f"{error.details()}\n{text}") from None


async def _of_session(call: Call, options: BuildImageRequest.Options) -> web.StreamResponse:
    sessions = call.request.app[SESSIONS]
    session, id = call.query("session"), call.query("buildid")
    note = shapes.unused(call.parameters)
    wanted = Wanted(
        options=options,
        filename=options.dockerfile or "Dockerfile",
        session=session,
        dockerfile_directory="dockerfile",
        dockerfile_session=session,
        context_directory="context",
        context_session=session,
        upload="",
        notes=(note,) if note else (),
    )
    progress = Progress()

    async def run() -> Image:
        try:
            return await Building(wanted, sessions, progress, id).run(call.backend.agent)
        finally:
            await progress.tell(None)

    sessions.builds[id] = building = asyncio.create_task(run(), name="a build over a session")
    try:
        async with Streaming(call, "application/json", reports_errors=True) as out:
            async for message in progress.messages():
                if not call.flag("q"):
                    trace = base64.b64encode(message.SerializeToString()).decode()
                    await out.line({"id": "moby.buildkit.trace", "aux": trace})
            await asyncio.wait([building])
            if building.cancelled():
                raise FailedPrecondition("the build was cancelled")
            image = building.result()
            await out.line({"id": "moby.image.id", "aux": {"ID": image.id}})
            if call.flag("q"):
                await out.line({"stream": f"{image.id}\n"})
        return out.response
    finally:
        sessions.builds.pop(id, None)
        building.cancel()
        await asyncio.gather(building, return_exceptions=True)


async def cancel(call: Call) -> web.StreamResponse:
    """Cancel a build that uses a session."""
    if building := call.request.app[SESSIONS].builds.get(call.query("id")):
        building.cancel()
    return nothing()


async def prune(call: Call) -> web.StreamResponse:
    """Remove the whole build cache, unless the request's size limits say to keep it.

    `docker system prune` calls this, too.
    """
    wanted = call.filters((*selection.BUILD_CACHE, "label", "label!"))
    cache = await call.backend.agent.GetBuildCache(GetBuildCacheRequest())
    gone = 0
    # The parameter was named `keep-storage` until API 1.47.
    reserved = call.number("reserved-space") or call.number("keep-storage")
    goes = shapes.may_go(
        cache, reserved=reserved, most=call.number("max-used-space"), free=call.number("min-free-space")
    )
    # The cache has no labels, so a label filter never matches it.
    if goes and "label" not in wanted and select(selection.BUILD_CACHE, wanted, [cache], cache):
        gone = (await call.backend.agent.PruneBuildCache(PruneBuildCacheRequest())).reclaimed_bytes
    return answer({"CachesDeleted": [shapes.CACHE] if gone else None, "SpaceReclaimed": gone})


ROUTES: list[Route] = [
    ("POST", "/build", build),
    ("POST", "/build/cancel", cancel),
    ("POST", "/build/prune", prune),
]
