"""/images and /distribution: the images on this machine, and image lookups in registries."""

from collections import Counter
from collections.abc import AsyncIterator

import grpc
import grpc.aio
from aiohttp import web

from flota.base.processes.own_memory import reusing_large_blocks
from flota.docker_api import deploy_progress, local_containers, selection
from flota.docker_api.failures import HttpFailure, failure_of
from flota.docker_api.http import Call, Route, answer, nothing
from flota.docker_api.streams import Streaming, passed_on
from flota.docker_api.translation import image as shapes
from flota.docker_api.translation.fields import Fields, parse_json
from flota.rpc.errors import InvalidArgument, Unsupported
from flota.specs.docker_api.filters import select
from flota.specs.docker_api.go_json import IMAGE_CONFIG, read_json
from flota.specs.images.platforms import normal_architecture
from flota.v1.local_pb2 import (
    Chosen,
    Image,
    ImportImageRequest,
    InfoRequest,
    InspectImageRequest,
    InspectImageResponse,
    ListImagesRequest,
    LoadImageRequest,
    PruneImagesRequest,
    PullImageMessage,
    PullImageRequest,
    PushImageRequest,
    RemoveImageRequest,
    ResolveImageRequest,
    SaveImageRequest,
    TagImageRequest,
)
from flota.v1.types_pb2 import Platform


def reference_of(name: str, tag: str) -> str:
    """Join a query's image name and tag into one reference. The tag may be a digest."""
    if not tag:
        return name
    return f"{name}@{tag}" if ":" in tag else f"{name}:{tag}"


def _no_tag(call: Call, reference: str) -> bool:
    """Whether the request means all tags. `docker pull -a` and `push -a` send no tag; other requests send "latest"."""
    return not call.query("tag") and not {":", "@"} & set(reference.rpartition("/")[2])


async def ls(call: Call) -> web.StreamResponse:
    """List the images that match the filters. A `reference` filter also limits the names shown."""
    wanted = call.filters(selection.IMAGES)
    existing = list((await call.backend.agent.ListImages(ListImagesRequest())).images)
    for key in ("before", "since"):
        found = [(await _inspected(call, name)).image for name in wanted.get(key)]
        wanted.put(key, [str(image.created_at.ToNanoseconds()) for image in found])
    images = select(selection.IMAGES, wanted, existing, Image())
    if "reference" in wanted:
        for image in images:
            for names in (image.references, image.digests):
                names[:] = selection.references(wanted, names)
    used = Counter(one.image_id for one in await local_containers.all_of(call))
    return answer([shapes.listed(image, call.version) | {"Containers": used[image.id]} for image in images])


async def create(call: Call) -> web.StreamResponse:
    """Pull an image and stream the progress, or import a root file system."""
    if not call.query("fromImage"):
        return await _import(call)
    reference = reference_of(call.query("fromImage"), call.query("tag"))
    request = PullImageRequest(reference=reference, registry_auth=call.registry_auth(), platform=call.query("platform"))
    request.all_tags = _no_tag(call, reference)
    pull = call.backend.agent.PullImage(request)
    messages: AsyncIterator[PullImageMessage] = aiter(pull)
    try:
        # Read the first message before sending headers, so that an early error gets its own HTTP status.
        message = await anext(messages, None)
        async with Streaming(call, "application/json", reports_errors=True) as out:
            while message is not None:
                if message.HasField("image"):
                    name = shapes.familiar(reference)
                    status = "Downloaded newer image" if message.newer else "Image is up to date"
                    await out.line({"status": f"Status: {status} for {name}"})
                elif message.line:
                    await out.line(shapes.progress(message.line, message.current_bytes, message.total_bytes))
                message = await anext(messages, None)
        return out.response
    finally:
        pull.cancel()


async def _import(call: Call) -> web.StreamResponse:
    """Import the tar in the body as an image's root file system."""
    if call.query("fromSrc") != "-":
        raise HttpFailure(501, "flota fetches no root file systems: give a file, or - for standard input")
    options = ImportImageRequest.Options(
        reference=reference_of(call.query("repo"), call.query("tag")), comment=call.query("message")
    )
    if platform := call.query("platform"):
        options.platform.os, options.platform.architecture = (*platform.split("/"), "")[:2]
    options.changes.extend(call.parameters.getall("changes", []))

    async def parts() -> AsyncIterator[ImportImageRequest]:
        yield ImportImageRequest(options=options)
        async for data in call.upload():
            yield ImportImageRequest(data=data)

    with reusing_large_blocks():
        made = await call.backend.agent.ImportImage(parts())
    async with Streaming(call, "application/json", reports_errors=True) as out:
        await out.line({"status": made.image.id})
    return out.response


async def inspect(call: Call) -> web.StreamResponse:
    """One image, with its configuration."""
    found = await _inspected(call, call.name("name"))
    _check_platforms(call, found)
    return answer(shapes.inspected(found.image, read_json(found.configuration, IMAGE_CONFIG)))


async def _inspected(call: Call, name: str) -> InspectImageResponse:
    return await call.backend.agent.InspectImage(InspectImageRequest(reference=name))


def _check_platforms(call: Call, found: InspectImageResponse) -> None:
    """Raise HttpFailure if the requested platform is not the image's. An image is stored for only one platform."""
    if (wanted := _other_platform(call, found.image.platform)) is not None:
        raise HttpFailure(
            404,
            f"image with reference {call.query('name') or found.image.id} was found but does not provide the "
            f"specified platform ({wanted})",
        )


def _other_platform(call: Call, own: Platform) -> str | None:
    """Return a requested platform that differs from `own`, or None. Raises InvalidArgument."""
    query = call.parameters
    for text in (*query.getall("platform", []), *query.getall("platforms", [])):
        try:
            asked = parse_json(text or "{}")
        except ValueError:
            raise InvalidArgument.of("platform", text, "a JSON object with os and architecture is needed") from None
        for each in asked if isinstance(asked, list) else [asked]:
            wanted = Fields(parse_json(each) if isinstance(each, str) else each, "platform")
            architecture = normal_architecture(wanted.text("architecture"))
            if wanted.text("os") not in ("", own.os) or architecture not in ("", normal_architecture(own.architecture)):
                return f"{wanted.text('os')}/{architecture}"
    return None


async def history(call: Call) -> web.StreamResponse:
    """Return the image's build history, newest step first."""
    found = await _inspected(call, call.name("name"))
    _check_platforms(call, found)
    return answer(shapes.history(found.image, read_json(found.configuration, IMAGE_CONFIG), found.layer_bytes))


async def tag(call: Call) -> web.StreamResponse:
    """Add a name to an image."""
    target = reference_of(call.query("repo"), call.query("tag"))
    await call.backend.agent.TagImage(TagImageRequest(source=call.name("name"), target=target))
    return nothing(201)


async def push(call: Call) -> web.StreamResponse:
    """Push an image to its registry and stream the progress."""
    if "platform" in call.parameters:
        _check_platforms(call, await _inspected(call, call.name("name")))
    reference = reference_of(call.name("name"), call.query("tag"))
    request = PushImageRequest(
        reference=reference, registry_auth=call.registry_auth(), all_tags=_no_tag(call, reference)
    )
    going = call.backend.agent.PushImage(request)
    try:
        async with Streaming(call, "application/json", reports_errors=True) as out:
            async for message in going:
                if message.digest:
                    _, _, tag = message.reference.rpartition("/")[2].partition(":")
                    aux = {"Tag": tag or "latest", "Digest": message.digest, "Size": 0}
                    await out.line({"progressDetail": {}, "aux": aux})
                else:
                    await out.line(shapes.progress(message.line, message.current_bytes, message.total_bytes, "Pushing"))
        return out.response
    finally:
        going.cancel()


async def save(call: Call) -> web.StreamResponse:
    """Stream one or more images as a tar."""
    names = [call.name("name")] if "name" in call.request.match_info else call.parameters.getall("names", [])
    if "platform" in call.parameters:
        for name in names:
            _check_platforms(call, await _inspected(call, name))
    going = call.backend.agent.SaveImage(SaveImageRequest(references=names))
    return await passed_on(call, going, "application/x-tar")


async def prune(call: Call) -> web.StreamResponse:
    """Remove unused images: untagged ones by default, all of them with dangling=false."""
    wanted = call.filters(selection.IMAGES_PRUNE)
    existing = (await call.backend.agent.ListImages(ListImagesRequest())).images
    chosen = select(selection.IMAGES_PRUNE, wanted, existing, Image())
    request = PruneImagesRequest(
        all=wanted.flag("dangling") is False, only=Chosen(names=[image.id for image in chosen])
    )
    if (until := selection.until_of(wanted)) is not None:
        # Keep images that were pulled or used after `until`, even if they were built long before.
        request.until.FromNanoseconds(until)
    done = await call.backend.agent.PruneImages(request)
    gone = [{"Untagged": name} for name in done.untagged] + [{"Deleted": id} for id in done.deleted]
    return answer({"ImagesDeleted": gone or None, "SpaceReclaimed": done.reclaimed_bytes})


async def load(call: Call) -> web.StreamResponse:
    """Load the images for this machine's platform from the body, a `docker save` or OCI layout tar."""
    if "platform" in call.parameters:
        own = (await call.backend.local.Info(InfoRequest())).description.platform
        if (other := _other_platform(call, own)) is not None:
            raise Unsupported(f"invalid platform {other}: images are loaded for {own.os}/{own.architecture} only")

    async def parts() -> AsyncIterator[LoadImageRequest]:
        async for data in call.upload():
            yield LoadImageRequest(data=data)

    loading = call.backend.agent.LoadImage(parts())
    with reusing_large_blocks():
        code = await loading.code()
    # As in Docker, a corrupt archive is reported in the response stream. Other errors get their own HTTP status.
    if code not in (grpc.StatusCode.OK, grpc.StatusCode.INVALID_ARGUMENT):
        await loading
    async with Streaming(call, "application/json", reports_errors=True) as out:
        loaded = await loading
        # Deduplicate: some archives list an image once for each of its names.
        for line in dict.fromkeys(line for image in loaded.images for line in shapes.loaded(image)):
            await out.line({"stream": line})
    return out.response


async def remove(call: Call) -> web.StreamResponse:
    """Remove an image name. The image itself is removed with its last name."""
    if "platforms" in call.parameters:
        _check_platforms(call, await _inspected(call, call.name("name")))
    request = RemoveImageRequest(reference=call.name("name"), force=call.flag("force"))
    try:
        done = await call.backend.agent.RemoveImage(request)
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.FAILED_PRECONDITION:
            # The image is in use. Docker's clients recognise this by the status 409.
            raise HttpFailure(409, str(failure_of(error))) from None
        raise
    return answer([{"Untagged": name} for name in done.untagged] + [{"Deleted": id} for id in done.deleted])


async def search(call: Call) -> web.StreamResponse:
    """Raises Unsupported."""
    raise Unsupported("flota searches no registry: find the name on the registry's website, then run docker pull")


async def distribution(call: Call) -> web.StreamResponse:
    """Digest and platforms of an image in its registry."""
    request = ResolveImageRequest(reference=call.name("name"), registry_auth=call.registry_auth())
    try:
        found = await deploy_progress.resolve_image(call, request)
    except grpc.aio.AioRpcError as error:
        if error.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAVAILABLE):
            call.backend.image_warnings.note(request.reference, error.details() or "")
        raise
    call.backend.image_warnings.note(request.reference, "")
    call.backend.image_warnings.note(found.digest, found.warning)
    return answer(
        {
            "Descriptor": {"mediaType": found.media_type, "digest": found.digest, "size": found.size_bytes},
            "Platforms": [{"architecture": each.architecture, "os": each.os} for each in found.platforms],
        }
    )


ROUTES: list[Route] = [
    ("GET", "/images/json", ls),
    ("GET", "/images/search", search),
    ("POST", "/images/create", create),
    ("POST", "/images/load", load),
    ("POST", "/images/prune", prune),
    ("GET", "/images/get", save),
    ("GET", "/images/{name:.+}/get", save),
    ("GET", "/images/{name:.+}/json", inspect),
    ("GET", "/images/{name:.+}/history", history),
    ("POST", "/images/{name:.+}/tag", tag),
    ("POST", "/images/{name:.+}/push", push),
    ("DELETE", "/images/{name:.+}", remove),
    ("GET", "/distribution/{name:.+}/json", distribution),
]
