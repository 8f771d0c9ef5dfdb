"""The options that `exec`, `run` and `debug` share."""

import os
from collections.abc import Callable, Sequence
from typing import Any, BinaryIO

import click

from flota.cli.arguments.options import all_of
from flota.terminal.failures import BadFlag
lazy from flota.cli.arguments.environment import read_environment
lazy from flota.specs.messages.diagnostics import Diagnostic
lazy from flota.specs.messages.error_reasons import Reason
lazy from flota.v1.control_pb2 import ProcessOptions


def process_options[F: Callable[..., Any]](function: F) -> F:
    """--env, --env-file, --user and --workdir. Pass their values to `read_process`."""
    return all_of(
        click.option(
            "-e",
            "--env",
            multiple=True,
            metavar="KEY=VALUE",
            help="Environment variable; KEY alone takes its value from this shell.",
        ),
        click.option(
            "--env-file", multiple=True, type=click.File("rb"), metavar="FILE", help="File of variables, one per line."
        ),
        click.option("-u", "--user", default="", metavar="USER[:GROUP]", help="User to run as (default: the task's)."),
        click.option("-w", "--workdir", default="", metavar="PATH", help="Working directory in the container."),
    )(function)


def read_process(env: Sequence[str], env_file: Sequence[BinaryIO], user: str, workdir: str) -> ProcessOptions:
    """Validate the values of `process_options`. Raises BadFlag."""
    if workdir and not workdir.startswith("/"):
        raise BadFlag(f"invalid --workdir {workdir!r}: an absolute path is needed")
    variables = [one for one in read_environment(env_file, env, os.environ) if "=" in one]
    return ProcessOptions(env=variables, user=user, dir=workdir)


def read_command(words: Sequence[str], *, required: bool = True) -> Sequence[str]:
    """The words after the name of the task or service, without a leading `--`. Raises BadFlag."""
    command = words[1:] if words and words[0] == "--" else words
    if required and not command:
        raise BadFlag(Diagnostic("no command: say what to run in the task", Reason.NO_COMMAND))
    return command
