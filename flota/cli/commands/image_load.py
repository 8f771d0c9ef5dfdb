"""`flota image load`, `import` and `save`: stream archives to and from this node's worker."""

import sys
from collections.abc import AsyncIterator
from typing import BinaryIO
lazy import asyncio

import click

from flota.cli import completion
from flota.cli.arguments.destinations import atomic_file
from flota.cli.arguments.options import result_format_option
from flota.cli.groups import Command
from flota.terminal.content import open_file
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.terminal.output.objects import print_object
lazy from flota.v1.local_pb2 import Image, ImportImageRequest, LoadImageRequest, SaveImageRequest
lazy from flota.v1.types_pb2 import Platform

_PART = 1 << 20


async def _parts(file: BinaryIO, path: str) -> AsyncIterator[bytes]:
    """The file's bytes, read in a thread: reading from a pipe may block."""
    try:
        while part := await asyncio.to_thread(file.read, _PART):
            yield part
    except OSError as error:
        raise CommandFailed(f"cannot read {path}: {error.strerror}") from None


def _shape(image: Image) -> dict[str, object]:
    return {"ID": image.id, "References": list(image.references), "Size": image.size_bytes}


@click.command(
    cls=Command,
    examples=["flota image load -i shop.tar", "docker save shop/web:1.1 | flota image load"],
)
@click.option("-i", "--input", "path", default="-", metavar="FILE", help="Archive to read (default: standard input).")
@click.option("-q", "--quiet", is_flag=True, help="Print nothing.")
@result_format_option
@with_session
async def load(session: Session, path: str, quiet: bool, form: str | None) -> None:
    """Load images from a tar of an OCI layout or of `docker save`, plain or compressed."""
    file = open_file(path)

    async def requests() -> AsyncIterator[LoadImageRequest]:
        async for part in _parts(file, path):
            yield LoadImageRequest(data=part)

    try:
        answer = await session.agent.LoadImage(requests())
    finally:
        if path != "-":
            file.close()
    for image in answer.images if not quiet or form else ():
        if form:
            print_object(_shape(image), form)
        elif image.references:
            for reference in image.references:
                echo(f"Loaded image: {reference}", exact=True)
        else:
            echo(f"Loaded image ID: {image.id}")


@click.command(
    "import",
    cls=Command,
    examples=[
        "flota image import rootfs.tar.gz shop/base:1",
        "tar -C rootfs -c . | flota image import --change 'CMD [\"/bin/server\"]' - shop/base:1",
    ],
)
@click.option(
    "-c",
    "--change",
    "changes",
    multiple=True,
    metavar="INSTRUCTION",
    help="Dockerfile instruction to apply: CMD, ENV, …",
)
@click.option("--platform", metavar="OS/ARCH", help="Platform of the image (default: this node's).")
@result_format_option
@click.argument("file")
@click.argument("reference", required=False, metavar="[NAME[:TAG]]", default="")
@with_session
async def import_(
    session: Session, file: str, reference: str, changes: tuple[str, ...], platform: str | None, form: str | None
) -> None:
    """Create an image from FILE, a tar of a root file system (-: standard input), plain or compressed."""
    options = ImportImageRequest.Options(reference=reference, changes=changes)
    if platform is not None:
        os_name, slash, architecture = platform.partition("/")
        if not os_name or not slash or not architecture:
            raise BadFlag(f"invalid --platform {platform!r}: OS/ARCH is needed, such as linux/amd64")
        options.platform.CopyFrom(Platform(os=os_name, architecture=architecture))
    opened = open_file(file)

    async def requests() -> AsyncIterator[ImportImageRequest]:
        yield ImportImageRequest(options=options)
        async for part in _parts(opened, file):
            yield ImportImageRequest(data=part)

    try:
        answer = await session.agent.ImportImage(requests())
    finally:
        if file != "-":
            opened.close()
    if form:
        print_object(_shape(answer.image), form)
    else:
        echo(answer.image.id)


@click.command(
    cls=Command,
    streams=True,
    examples=[
        "flota image save -o shop.tar shop/web:1.1 shop/api:1.1",
        "flota image save shop/web:1.1 | gzip >web.tgz",
    ],
)
@click.option(
    "-o", "--output", "path", default="-", metavar="FILE", help="Archive to write (default: standard output)."
)
@click.argument("images", nargs=-1, required=True, metavar="IMAGE...", shell_complete=completion.images)
@with_session
async def save(session: Session, images: tuple[str, ...], path: str) -> None:
    """Write images to a tar that is both an OCI layout and readable by `docker load`.

    Layers are saved byte for byte as they were pulled. FILE is created with mode 600, once the archive is complete.
    """
    if path == "-" and sys.stdout.isatty():
        raise CommandFailed("an archive cannot be written to a terminal: use --output FILE, or a pipe", 2)
    answers = session.agent.SaveImage(SaveImageRequest(references=images))
    if path == "-":
        async for message in answers:
            sys.stdout.buffer.write(message.data)
        sys.stdout.buffer.flush()
        return
    with atomic_file(path) as file:
        async for message in answers:
            file.write(message.data)
