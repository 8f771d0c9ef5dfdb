"""Loads a Compose project from a command's options."""

import functools
import os
import sys
from collections.abc import Callable, Collection, Sequence

import click

from flota.cli.arguments.options import all_of
from flota.specs.syntax.text_files import decoded
from flota.terminal.content import read_limited
from flota.terminal.failures import BadFlag, CommandFailed
lazy from flota.base.files import path_checks
lazy from flota.specs.errors import BadValue
lazy from flota.specs.messages.diagnostics import diagnostic_of
lazy from flota.stacks.compose.files import reading_once
lazy from flota.stacks.compose.loading import Project, Source, load, project_folder, read_source
lazy from flota.stacks.errors import ComposeError
lazy from flota.stacks.model import Stack
lazy from flota.stacks.source import source_of
lazy from flota.stacks.translation.names import check_stack_name
lazy from flota.stacks.translation.objects import use_sources
lazy from flota.stacks.translation.relative_mounts import Replaced, relative_mounts, translate_with_files
lazy from flota.stacks.translation.stack import translate
lazy from flota.terminal.stacks.shipping import LocalFolder
lazy from flota.v1.following_pb2 import DeployedStorage

ship_option = click.option(
    "--ship-files",
    "shipping",
    is_flag=True,
    help="Send the files of all relative bind mounts to the nodes, and keep their data folders in volumes.",
)


def file_options[**P](function: Callable[P, None]) -> Callable[P, None]:
    """-c, --env-file and --profile: the sources of a stack. The command may load them several times."""

    @functools.wraps(function)
    def callback(*args: P.args, **kwargs: P.kwargs) -> None:
        with reading_once():
            function(*args, **kwargs)

    return all_of(
        click.option(
            "-c",
            "--compose-file",
            "files",
            multiple=True,
            metavar="FILE",
            help="Compose file; several are merged, - is standard input (default: as Docker Compose).",
        ),
        click.option(
            "--env-file", "env_files", multiple=True, metavar="FILE", help="Variables (default: .env beside FILE)."
        ),
        click.option(
            "--profile", "profiles", multiple=True, metavar="NAME", help="Enable the services of this profile."
        ),
    )(callback)


def read_sources(paths: Sequence[str]) -> list[Source]:
    """Return the contents of the Compose files. Raises CommandFailed, BadFlag."""
    if paths.count("-") > 1:
        raise BadFlag("standard input (-) can be read only once")
    try:
        return [Source("-", _standard_input()) if path == "-" else read_source(path) for path in paths]
    except ComposeError as error:
        raise CommandFailed(diagnostic_of(error)) from None


def project_of(
    paths: Sequence[str],
    sources: Sequence[Source],
    env_files: Sequence[str] = (),
    profiles: Sequence[str] = (),
    name: str = "",
    with_variables: bool = True,
) -> Project:
    """Merge the files. Raises ComposeError."""
    return load(
        sources,
        project_folder(paths[0]),
        os.environ,
        name=name,
        profiles=profiles,
        env_files=env_files,
        with_variables=with_variables,
    )


def load_stack(
    paths: Sequence[str],
    env_files: Sequence[str],
    profiles: Sequence[str],
    name: str | None,
    *,
    sources: Sequence[Source] = (),
    building: bool | Collection[str] = False,
    preview: bool = False,
    shipping: bool = False,
    replaced: Replaced | None = None,
    taking_over: bool = False,
    storage_of: Callable[[str], DeployedStorage] | None = None,
) -> Stack:
    """The stack that the files describe, with its builds if images are to be built. Raises CommandFailed.

    `sources` are the files, if they have been read. Without a `name`, the files give it.
    `shipping` replaces all relative bind mounts, and `replaced` some. For both, `storage_of` returns what a stack of
    that name has in the swarm.
    """
    sources = sources or read_sources(paths)
    try:
        project = project_of(paths, sources, env_files, profiles, name or "")
        own, folder = check_stack_name(name or project.name), project_folder(paths[0])
        if shipping or replaced:
            storage = storage_of(own) if storage_of else None
            stack = translate_with_files(
                project, own, folder, LocalFolder(folder), storage, building=building, preview=preview, only=replaced
            )
        else:
            stack = translate(project, own, building=building, preview=preview)
        stack.relative_mounts = relative_mounts(project, own, folder)
        if taking_over:
            use_sources(stack.name, stack.secrets, project)
        # Do not store text from a pipe as the source: it may be decrypted, or have its variables substituted.
        # Nor store it with replaced mounts: the dashboard's editor would resolve their relative paths on a node.
        if not (preview or shipping or replaced) and all(path != "-" and path_checks.is_file(path) for path in paths):
            stack.source = source_of(sources, folder, profiles, project, stack)
        return stack
    except ComposeError as error:
        raise CommandFailed(diagnostic_of(error)) from None
    except BadValue as error:
        raise BadFlag(error.of("stack name")) from None


def _standard_input() -> str:
    if sys.stdin.isatty():
        raise BadFlag("standard input is a terminal: name a file, or pipe one in")
    try:
        return decoded(read_limited(sys.stdin.buffer))
    except UnicodeDecodeError:
        raise CommandFailed("standard input is not text in UTF-8") from None
