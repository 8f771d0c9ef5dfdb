"""`flota image build`: sends a directory with a Dockerfile to this node's worker, which builds the image."""

import os
from pathlib import Path

import click

from flota.cli.groups import Command
from flota.terminal.content import read_content
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.client.images.building import Options
lazy from flota.client.images.building import build as build_image
lazy from flota.terminal.progress.building import print_output

# BuildKit's limit.
_LARGEST_SECRET = 500 << 10


def _pairs(flag: str, given: tuple[str, ...], environment: bool) -> dict[str, str]:
    pairs = {}
    for text in given:
        name, equals, value = text.partition("=")
        if not name:
            raise BadFlag(f"invalid {flag} {text!r}: NAME=VALUE is needed")
        if equals or not environment:
            pairs[name] = value
        elif name in os.environ:
            pairs[name] = os.environ[name]
    return pairs


def _secrets(given: tuple[str, ...]) -> dict[str, bytes]:
    """Parse --secret values in Docker's syntax: id=NAME[,src=FILE][,env=VARIABLE]. Raises BadFlag, CommandFailed."""
    found = {}
    for text in given:
        values = dict(part.partition("=")[::2] for part in text.split(","))
        name = values.pop("id", "")
        kind = values.pop("type", "")
        file, variable = values.pop("src", values.pop("source", "")), values.pop("env", "")
        if not name or values or kind not in ("", "file", "env"):
            raise BadFlag(f"invalid --secret {text!r}: id=NAME,src=FILE or id=NAME,env=VARIABLE is needed")
        if kind == "env":
            file, variable = "", variable or file
        if variable or (not file and name in os.environ):
            if (variable or name) not in os.environ:
                raise CommandFailed(f"secret {name}: the variable {variable or name} is not set")
            found[name] = os.environ[variable or name].encode()
        else:
            found[name] = read_content(file or name, f"secret {name}", _LARGEST_SECRET)
    return found


@click.command(
    cls=Command,
    examples=[
        "flota image build -t shop/web:1.1 .",
        "flota image build -t app --build-arg VERSION=3 --target test src",
    ],
)
@click.option("-t", "--tag", "tags", multiple=True, metavar="NAME[:TAG]", help="Name of the image (can be repeated).")
@click.option("-f", "--file", default="", metavar="FILE", help="Dockerfile (default: DIRECTORY/Dockerfile).")
@click.option(
    "--build-arg", "arguments", multiple=True, metavar="NAME[=VALUE]", help="Value for an ARG of the Dockerfile."
)
@click.option("--target", default="", metavar="STAGE", help="Build stage to produce (default: the last one).")
@click.option("--label", "labels", multiple=True, metavar="NAME=VALUE", help="Label of the image.")
@click.option("--pull", is_flag=True, help="Pull newer versions of the images in FROM.")
@click.option("--no-cache", is_flag=True, help="Do not use the build cache.")
@click.option("--platform", default="", metavar="OS/ARCHITECTURE", help="Only this node's platform is supported.")
@click.option(
    "--secret",
    "secrets",
    multiple=True,
    metavar="id=NAME,src=FILE",
    help="For RUN --mount=type=secret,id=NAME; or id=NAME,env=VARIABLE.",
)
@click.option(
    "--ssh",
    "agents",
    multiple=True,
    metavar="default|ID[=SOCKET]",
    help="SSH agent for RUN --mount=type=ssh (default socket: $SSH_AUTH_SOCK).",
)
@click.option(
    "--build-context",
    "contexts",
    multiple=True,
    metavar="NAME=VALUE",
    help="Additional context for FROM and COPY --from: a directory, docker-image://IMAGE or a URL.",
)
@click.option("--network", default="", metavar="default|host|none", help="Network of RUN instructions.")
@click.option("-q", "--quiet", is_flag=True, help="Print the image's ID only.")
@click.argument("directory", type=click.Path(path_type=Path))
@with_session
async def build(
    session: Session,
    directory: Path,
    tags: tuple[str, ...],
    file: str,
    arguments: tuple[str, ...],
    target: str,
    labels: tuple[str, ...],
    pull: bool,
    no_cache: bool,
    platform: str,
    secrets: tuple[str, ...],
    agents: tuple[str, ...],
    contexts: tuple[str, ...],
    network: str,
    quiet: bool,
) -> None:
    """Build an image on this node from DIRECTORY, without the files that its .dockerignore excludes."""
    options = Options(
        references=tags,
        arguments=_pairs("--build-arg", arguments, environment=True),
        target=target,
        labels=_pairs("--label", labels, environment=False),
        pull=pull,
        no_cache=no_cache,
        platform=platform,
        secrets=_secrets(secrets),
        ssh_agents=_pairs("--ssh", agents, environment=False),
        contexts=_pairs("--build-context", contexts, environment=False),
        network=network,
    )
    for name, value in options.contexts.items():
        if not value:
            raise BadFlag(f"invalid --build-context {name!r}: NAME=VALUE is needed")
    dockerfile = Path(file) if file else None
    output = None if quiet else print_output
    image = await build_image(session, directory, dockerfile, options, on_output=output, keep_files=True)
    echo(image.id)
