"""`flota service restart`, `stop`, `start`: replace, stop or start a service's tasks without other changes."""

import copy
from collections.abc import Callable

import click

from flota.cli import completion
from flota.cli.arguments.options import detach_option, quiet_option, timeout_option
from flota.cli.groups import Command
from flota.cli.service.outcome import FollowOptions, change_each
from flota.client import lookup
from flota.client.services import restart_tasks, start_tasks, stop_tasks
from flota.terminal.session import Session, with_session
lazy from flota.v1.specs_pb2 import ServiceSpec


async def _change_each(
    session: Session, names: tuple[str, ...], apply: Callable[[ServiceSpec], bool], options: FollowOptions
) -> None:
    found = await lookup.every(session, lookup.service, names)
    changes = []
    for service, name in zip(found, names, strict=True):
        spec = copy.deepcopy(service.spec)
        changes.append((service, spec if apply(spec) else None, name))
    await change_each(session, changes, options)


_services = click.argument(
    "services", nargs=-1, required=True, metavar="SERVICE...", shell_complete=completion.services
)


@click.command(cls=Command, examples=["flota service restart web", "flota service restart --detach web worker"])
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@_services
@with_session
async def restart(
    session: Session, services: tuple[str, ...], detach: bool, stall_timeout: float | None, quiet: bool
) -> None:
    """Replace all tasks of services by new ones, following their update configuration."""
    await _change_each(session, services, restart_tasks, FollowOptions(detach, quiet, stall_timeout=stall_timeout))


@click.command(cls=Command, examples=["flota service stop web"])
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@_services
@with_session
async def stop(
    session: Session, services: tuple[str, ...], detach: bool, stall_timeout: float | None, quiet: bool
) -> None:
    """Stop all tasks of services. Nothing else changes: `start` runs them again with the same spec."""
    await _change_each(session, services, stop_tasks, FollowOptions(detach, quiet, stall_timeout=stall_timeout))


@click.command(cls=Command, examples=["flota service start web"])
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@_services
@with_session
async def start(
    session: Session, services: tuple[str, ...], detach: bool, stall_timeout: float | None, quiet: bool
) -> None:
    """Run the tasks of stopped services again."""
    await _change_each(session, services, start_tasks, FollowOptions(detach, quiet, stall_timeout=stall_timeout))
