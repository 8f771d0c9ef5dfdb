"""`flota image inspect` and `tag`."""

from functools import partial
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.options import inspect_format_option
from flota.cli.groups import Command
from flota.cli.inspection import inspect_each, uses_of
from flota.client.errors import ClientError, Missing, not_found, status_of
from flota.client.names import suggestion_from
from flota.terminal.session import Session, reads, with_session
lazy from flota.specs.docker_api.go_json import IMAGE_CONFIG, read_json
lazy from flota.specs.docker_api.values import iso_time
lazy from flota.v1.local_pb2 import InspectImageRequest, InspectImageResponse, TagImageRequest

# Seconds.
_USES_TIMEOUT = 2.0


@click.command(
    cls=Command,
    examples=["flota image inspect shop/web:1.1", "flota image inspect --format '{{.Config.Env}}' shop/web:1.1"],
)
@inspect_format_option
@click.argument("images", nargs=-1, required=True, metavar="IMAGE...", shell_complete=completion.images)
@reads
async def inspect(session: Session, images: tuple[str, ...], form: str | None) -> None:
    """Show images as JSON in the format of Docker's API."""
    await inspect_each(session, "image", images, _find, _shape, form, uses=partial(_uses, session))


async def _uses(session: Session, found: InspectImageResponse) -> list[str]:
    """Return what uses the image, or [] if the managers are unreachable: inspecting a local image must still work."""
    image = found.image
    try:
        with session.typed_errors():
            return await uses_of(session, "image", image.id, *image.references, *image.digests, limit=_USES_TIMEOUT)
    except ClientError:
        return []


async def _find(session: Session, reference: str) -> InspectImageResponse:
    try:
        return await session.agent.InspectImage(InspectImageRequest(reference=reference))
    except Exception as error:
        if status_of(error) == "NOT_FOUND":
            near = await suggestion_from(session, reference, "image")
            raise Missing(not_found("image", reference, near)) from None
        raise


def _shape(found: InspectImageResponse) -> dict[str, Any]:
    """Return the image in the format of Docker's GET /images/{name}/json."""
    image, document = found.image, read_json(found.configuration, IMAGE_CONFIG)
    return {
        "Id": image.id,
        "RepoTags": list(image.references),
        "RepoDigests": list(image.digests),
        "Created": document.get("created", ""),
        "Author": document.get("author", ""),
        "Architecture": document.get("architecture", ""),
        "Variant": document.get("variant", ""),
        "Os": document.get("os", ""),
        "Size": image.size_bytes,
        "Config": document.get("config") or {},
        "GraphDriver": {"Name": "overlay2", "Data": {"LowerDir": ":".join(reversed(found.layer_directories))}},
        "RootFS": {"Type": "layers", "Layers": document.get("rootfs", {}).get("diff_ids", [])},
        "Metadata": {"LastUsed": iso_time(found.last_used_at)},
        "Tasks": list(found.task_ids),
    }


@click.command(cls=Command, examples=["flota image tag shop/web:1.1 registry:5000/shop/web:1.1"])
@click.argument("source", metavar="IMAGE", shell_complete=completion.images)
@click.argument("target", metavar="NAME[:TAG]")
@with_session
async def tag(session: Session, source: str, target: str) -> None:
    """Add a name to an image."""
    await session.agent.TagImage(TagImageRequest(source=source, target=target))
