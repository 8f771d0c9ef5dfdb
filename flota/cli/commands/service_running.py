"""`flota service restart`, `stop`, `start`: replace, stop or start a service's tasks without other changes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from flota.cli import completion, lookup
from flota.cli.failures import CommandFailed
from flota.cli.groups import Command
from flota.cli.options import detach_option, quiet_option, timeout_option
from flota.cli.service.following import FollowOptions, change_each
from flota.cli.session import Session, talks

if TYPE_CHECKING:
    from flota.v1.specs_pb2 import ServiceSpec


async def _change_each(
    session: Session, names: tuple[str, ...], apply: Callable[[ServiceSpec], bool], options: FollowOptions
) -> None:
    found = await lookup.every(session, lookup.service, names)
    services = list(zip(found, names, strict=True))
    await change_each(session, services, options, lambda service: apply(service.spec))


_services = click.argument(
    "services", nargs=-1, required=True, metavar="SERVICE...", shell_complete=completion.services
)


def begin_anew(spec: ServiceSpec) -> bool:
    """Replace all tasks. Raises CommandFailed when there are none to replace."""
    if spec.stopped:
        raise CommandFailed(f"service {spec.annotations.name} is stopped: run flota service start")
    spec.task.force_update += 1
    return True


def end_all(spec: ServiceSpec) -> bool:
    """Stop all tasks; False when the service is already stopped."""
    was, spec.stopped = spec.stopped, True
    return not was


def begin_again(spec: ServiceSpec) -> bool:
    """Start the tasks of a stopped service; False when it is not stopped."""
    was, spec.stopped = spec.stopped, False
    return was


@click.command(cls=Command, examples=["flota service restart web", "flota service restart --detach web worker"])
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@_services
@talks
async def restart(
    session: Session, services: tuple[str, ...], detach: bool, standstill: float | None, quiet: bool
) -> None:
    """Replace all tasks of services by new ones, following their update configuration."""
    await _change_each(session, services, begin_anew, FollowOptions(detach, quiet, standstill=standstill))


@click.command(cls=Command, examples=["flota service stop web"])
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@_services
@talks
async def stop(
    session: Session, services: tuple[str, ...], detach: bool, standstill: float | None, quiet: bool
) -> None:
    """Stop all tasks of services. Nothing else changes: `start` runs them again with the same spec."""
    await _change_each(session, services, end_all, FollowOptions(detach, quiet, standstill=standstill))


@click.command(cls=Command, examples=["flota service start web"])
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@_services
@talks
async def start(
    session: Session, services: tuple[str, ...], detach: bool, standstill: float | None, quiet: bool
) -> None:
    """Run the tasks of stopped services again."""
    await _change_each(session, services, begin_again, FollowOptions(detach, quiet, standstill=standstill))
