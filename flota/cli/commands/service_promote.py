"""`flota service promote` and `abort`: end a canary manually."""

import click

from flota.cli import completion
from flota.cli.arguments.options import detach_option, quiet_option, timeout_option
from flota.cli.groups import Command
from flota.cli.service.outcome import FollowOptions, change
from flota.client import lookup
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.specs.rollout import updates
lazy from flota.v1.control_pb2 import PromoteUpdateRequest, UpdateServiceRequest


@click.command(cls=Command, examples=["flota service promote web", "flota service promote --step web"])
@click.option("--step", is_flag=True, help="Only advance to the canary's next step.")
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@click.argument("service", shell_complete=completion.services)
@with_session
async def promote(
    session: Session, service: str, step: bool, detach: bool, stall_timeout: float | None, quiet: bool
) -> None:
    """Accept the canary of SERVICE and start the rolling update to its version."""
    options = FollowOptions(detach, quiet, stall_timeout=stall_timeout)
    found = await lookup.service(session, service)
    history = await options.history(session, found.id)
    answer = await session.control.PromoteUpdate(PromoteUpdateRequest(service_id=found.id, one_step=step))
    echo(service)
    await options.wait(session, [answer.service], history)


@click.command(cls=Command, examples=["flota service abort web"])
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@click.argument("service", shell_complete=completion.services)
@with_session
async def abort(session: Session, service: str, detach: bool, stall_timeout: float | None, quiet: bool) -> None:
    """Abort the unfinished update or canary of SERVICE, and roll back to the previous version."""
    found = await lookup.service(session, service)
    if updates.is_rolling_back(found):
        raise CommandFailed(
            f"service {service} is already rolling back; for another version: "
            f"flota service rollback --to N {shell_words(service)}"
        )
    if not found.gate.stage and not updates.is_unfinished(found):
        raise CommandFailed(
            f"service {service} has no unfinished update; to go back: flota service rollback {shell_words(service)}"
        )
    request = UpdateServiceRequest(rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS)
    options = FollowOptions(detach, quiet, stall_timeout=stall_timeout)
    await change(session, found, request, service, options, rollback_wanted=True)
