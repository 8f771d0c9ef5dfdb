"""`flota image pull` and `push`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import result_format_option
from flota.cli.groups import Command
from flota.terminal.output.progress_bar import ProgressBar
from flota.terminal.session import Session, with_session
lazy from flota.client.images.registry_auth import credentials_for
lazy from flota.terminal.output.objects import print_object
lazy from flota.v1.local_pb2 import PullImageRequest, PushImageRequest


@click.command(
    cls=Command,
    examples=["flota image pull busybox:1.36", "flota image pull --quiet registry:5000/shop/web:1.1"],
)
@click.option("-q", "--quiet", is_flag=True, help="Print the name only.")
@click.option("-a", "--all-tags", is_flag=True, help="Pull every tag of the image.")
@click.option("--platform", default="", metavar="OS/ARCHITECTURE", help="Platform of the image (default: this node's).")
@result_format_option
@click.argument("image", metavar="NAME[:TAG|@DIGEST]", shell_complete=completion.images)
@with_session
async def pull(session: Session, image: str, quiet: bool, all_tags: bool, platform: str, form: str | None) -> None:
    """Pull an image from its registry to this node, with the credentials of `flota login` or `docker login`.

    Nodes pull the images of their tasks automatically.
    """
    if all_tags:
        _check_untagged(image)
    request = PullImageRequest(
        reference=image, registry_auth=credentials_for(image, session.warn), platform=platform, all_tags=all_tags
    )
    progress = ProgressBar()
    try:
        async for message in session.agent.PullImage(request):
            if not message.HasField("image"):
                if not quiet and not form:
                    progress.show(message.line, message.current_bytes, message.total_bytes)
                continue
            progress.clear()
            if form:
                shape = {"ID": message.image.id, "References": list(message.image.references)}
                print_object(shape | {"Size": message.image.size_bytes}, form)
            else:
                if message.newer and not quiet:
                    click.echo(f"Status: Downloaded newer image for {image}")
                elif not quiet:
                    click.echo(f"Status: Image is up to date for {image}")
                click.echo(image)
    finally:
        progress.clear()


def _check_untagged(image: str) -> None:
    if {":", "@"} & set(image.rpartition("/")[2]):
        raise click.UsageError(f"--all-tags takes a name without a tag, not {image}")


@click.command(cls=Command, examples=["flota image push registry:5000/shop/web:1.1"])
@click.option("-a", "--all-tags", is_flag=True, help="Push every tag that the image has here.")
@click.option("-q", "--quiet", is_flag=True, help="Print the name and digest only.")
@click.argument("image", metavar="NAME[:TAG]", shell_complete=completion.images)
@with_session
async def push(session: Session, image: str, all_tags: bool, quiet: bool) -> None:
    """Push an image from this node to the registry in its name.

    Uses the credentials of `flota login` or `docker login`.
    """
    if all_tags:
        _check_untagged(image)
    request = PushImageRequest(reference=image, registry_auth=credentials_for(image, session.warn), all_tags=all_tags)
    progress = ProgressBar()
    try:
        async for message in session.agent.PushImage(request):
            if message.digest:
                progress.clear()
                click.echo(f"{message.reference or image}@{message.digest}")
            elif not quiet:
                progress.show(message.line, message.current_bytes, message.total_bytes)
    finally:
        progress.clear()
