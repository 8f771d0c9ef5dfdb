"""`flota service pause` and `resume`: pause and resume a rolling update."""

import click

from flota.cli import completion
from flota.cli.arguments.options import detach_option, quiet_option, timeout_option
from flota.cli.groups import Command
from flota.cli.service.outcome import FollowOptions
from flota.client import lookup
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.specs.rollout import updates
lazy from flota.v1.control_pb2 import PauseUpdateRequest, ResumeUpdateRequest

_services = click.argument(
    "services", nargs=-1, required=True, metavar="SERVICE...", shell_complete=completion.services
)


@click.command(cls=Command, examples=["flota service pause web"])
@_services
@with_session
async def pause(session: Session, services: tuple[str, ...]) -> None:
    """Pause the update or rollback of services. Slots in progress finish; the others keep their version."""
    for service, name in zip(await lookup.every(session, lookup.service, services), services, strict=True):
        await session.control.PauseUpdate(PauseUpdateRequest(service_id=service.id))
        echo(name)


@click.command(cls=Command, examples=["flota service resume web"])
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@_services
@with_session
async def resume(
    session: Session, services: tuple[str, ...], detach: bool, stall_timeout: float | None, quiet: bool
) -> None:
    """Resume updates that were paused by `service pause` or by a failure. Failed slots are evaluated again."""
    options = FollowOptions(detach, quiet, stall_timeout=stall_timeout)
    found = await lookup.every(session, lookup.service, services)
    history = await options.history(session, *(service.id for service in found))
    resumed = []
    for service, name in zip(found, services, strict=True):
        resumed.append((await session.control.ResumeUpdate(ResumeUpdateRequest(service_id=service.id))).service)
        echo(name)
    rollbacks = [each for each in resumed if updates.is_rolling_back(each)]
    await options.wait(session, [each for each in resumed if each not in rollbacks], history)
    await options.wait(session, rollbacks, history, rollback_wanted=True)
