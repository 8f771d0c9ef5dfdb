"""`flota image ls` and `rm`."""

from collections.abc import Iterator
lazy from fnmatch import fnmatchcase

import click
lazy import grpc

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import filter_option, format_option, no_trunc_option, quiet_option
from flota.cli.batch import for_each
from flota.cli.groups import Command
from flota.cli.volumes.options import node_option
from flota.client import lookup
from flota.client.errors import not_found
from flota.client.names import suggestion_from
from flota.client.text.formatting import since
from flota.specs.docker_api.filters import passes
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.output.sizes import listed_size
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, reads_unless, with_session
lazy from flota.cli.swarm.all_nodes import Answers, ask_all
lazy from flota.specs.docker_api.image_filters import IMAGE_PROPERTIES, name_forms
lazy from flota.specs.docker_api.values import iso_time
lazy from flota.v1.disks_pb2 import NodeDiskRequest
lazy from flota.v1.local_pb2 import Image, ListImagesRequest, RemoveImageRequest

_FILTERS = ("reference", "label", "dangling")
_COLUMNS = (
    Column("Repository", "REPOSITORY"),
    Column("Tag", "TAG"),
    Column("ID", "IMAGE ID"),
    Column("CreatedSince", "CREATED"),
    Column("Size", "SIZE"),
)
_DIGEST = Column("Digest", "DIGEST")
_MORE = {"Node": "NODE", "Digest": "DIGEST", "CreatedAt": "CREATED AT", "Platform": "PLATFORM"}
_NONE = "<none>"


@click.command(
    cls=Command,
    examples=[
        "flota image ls",
        "flota image ls --filter 'reference=shop/*'",
        "flota image ls --format '{{.Repository}}:{{.Tag}} {{.Size}}'",
    ],
)
@click.option(
    "-a", "--all", "_everything", is_flag=True, help="Accepted for compatibility; has no effect.", hidden=True
)
@click.option("--all-nodes", is_flag=True, help="List the images of all nodes.")
@node_option()
@click.option("--digests", is_flag=True, help="Show digests.")
@filter_option(*_FILTERS)
@format_option
@no_trunc_option
@quiet_option()
@click.argument("reference", required=False, metavar="[NAME[:TAG]]", shell_complete=completion.images)
@reads_unless("all_nodes")
async def ls(
    session: Session,
    reference: str | None,
    filters: tuple[str, ...],
    form: str | None,
    no_trunc: bool,
    quiet: bool,
    digests: bool,
    all_nodes: bool,
    node: str,
    _everything: bool,
) -> None:
    """List the images on this node or on others. Through a context, list those of all nodes."""
    wanted = Filters([*filters, *([f"reference={reference}"] if reference else [])], _FILTERS)
    wanted.flag("dangling")
    if node and all_nodes:
        raise BadFlag("--node and --all-nodes exclude each other")
    all_nodes = all_nodes or not (node or session.one_node)
    if node:
        node_id = (await lookup.node(session, node)).id
        answers = Answers([("", await session.disks.ListImages(NodeDiskRequest(node_id=node_id)))])
    elif all_nodes:
        answers = await ask_all(session, lambda node_id: session.disks.ListImages(NodeDiskRequest(node_id=node_id)))
    else:
        answers = Answers([("", await session.agent.ListImages(ListImagesRequest()))])
    rows = [
        {"Node": node, **row}
        for node, answer in answers.given
        for image in sorted(answer.images, key=lambda image: image.created_at.ToNanoseconds(), reverse=True)
        if passes(IMAGE_PROPERTIES, wanted, image)
        for row in _rows(image, wanted, no_trunc)
    ]
    if quiet and not form:
        for shown in dict.fromkeys(row["ID"] for row in rows):
            echo(shown)
    else:
        columns = (*_COLUMNS[:2], _DIGEST, *_COLUMNS[2:]) if digests else _COLUMNS
        print_rows((Column("Node", "NODE"), *columns) if all_nodes else columns, rows, form, more_headers=_MORE)
    answers.require_all()


def _rows(image: Image, wanted: Filters, no_trunc: bool) -> Iterator[dict[str, str]]:
    """One row for each name that passes the filters."""
    digest = image.digests[0].rpartition("@")[2] if image.digests else _NONE
    for reference in image.references or [""]:
        repository, tag = _parts(reference)
        if "reference" in wanted and not _is_named(reference, wanted):
            continue
        yield {
            "Repository": repository or _NONE,
            "Tag": tag or _NONE,
            "ID": image.id if no_trunc else image.id.removeprefix("sha256:")[:12],
            "CreatedSince": since(image.created_at) if image.HasField("created_at") else "N/A",
            "Size": listed_size(image.size_bytes),
            "Digest": digest,
            "CreatedAt": iso_time(image.created_at) if image.HasField("created_at") else "",
            "Platform": f"{image.platform.os}/{image.platform.architecture}",
        }


def _is_named(reference: str, wanted: Filters) -> bool:
    """Whether a name matches the filter `reference`: as a pattern for the listed name, or exactly in any form."""
    listed = (_parts(reference)[0], reference)
    is_match = any(fnmatchcase(text, pattern) for pattern in wanted.get("reference") for text in listed)
    return is_match or wanted.equals("reference", *name_forms(reference))


def _parts(reference: str) -> tuple[str, str]:
    """Split a reference into name and tag. A colon before the last slash belongs to the registry's port."""
    folder, slash, last = reference.rpartition("/")
    name, _, tag = last.partition(":")
    return folder + slash + name, tag


@click.command(cls=Command, examples=["flota image rm shop/web:1.1", "flota image rm --force 2f1a6c0d"])
@click.option("-f", "--force", is_flag=True, help="Remove an image even if it has several names or is in use.")
@click.argument("images", nargs=-1, required=True, metavar="IMAGE...", shell_complete=completion.images)
@with_session
async def rm(session: Session, images: tuple[str, ...], force: bool) -> None:
    """Untag images, and remove those that have no tag left."""
    session.require_one_node()

    async def remove(reference: str) -> list[str]:
        try:
            answer = await session.agent.RemoveImage(RemoveImageRequest(reference=reference, force=force))
        except grpc.aio.AioRpcError as error:
            if error.code() == grpc.StatusCode.NOT_FOUND:
                near = await suggestion_from(session, reference, "image")
                raise CommandFailed(not_found("image", reference, near)) from None
            raise
        return [*(f"Untagged: {each}" for each in answer.untagged), *(f"Deleted: {each}" for each in answer.deleted)]

    await for_each(session, images, remove)
