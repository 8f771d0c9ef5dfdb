"""`flota service scale` and `rollback`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import detach_option, quiet_option, result_format_option, timeout_option
from flota.cli.groups import Command
from flota.cli.service.outcome import FollowOptions, change, change_each
from flota.client import lookup
from flota.client.errors import InvalidInput
from flota.client.services import scaled
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.session import Session, warn, with_session
lazy from flota.v1.control_pb2 import UpdateServiceRequest


async def go_back(session: Session, service: str, options: FollowOptions, to: int = 0) -> None:
    """Roll a service back to revision `to` (default: the previous one) and wait."""
    found = await lookup.service(session, service)
    if not to and not found.HasField("previous_spec"):
        why = "it was never updated"
        if found.HasField("update_status"):
            why = "it went back already, or that version failed; --to goes to any that `flota service history` lists"
        raise CommandFailed(f"service {service} has no previous spec to go back to: {why}")
    request = UpdateServiceRequest(spec=found.spec, rollback=UpdateServiceRequest.ROLLBACK_PREVIOUS, rollback_to=to)
    await change(session, found, request, service, options, rollback_wanted=True)


@click.command(cls=Command, examples=["flota service rollback web", "flota service rollback --to 3 web"])
@click.option(
    "--to",
    type=click.IntRange(min=1),
    metavar="REVISION",
    help="Revision to roll back to; `service history` lists them.",
    shell_complete=completion.service_revisions,
)
@detach_option
@timeout_option
@quiet_option("Do not show progress.")
@result_format_option
@click.argument("service", shell_complete=completion.services)
@with_session
async def rollback(
    session: Session,
    service: str,
    to: int | None,
    detach: bool,
    stall_timeout: float | None,
    quiet: bool,
    form: str | None,
) -> None:
    """Roll SERVICE back to its previous spec, or to any stored revision."""
    await go_back(session, service, FollowOptions(detach, quiet, form, stall_timeout), to or 0)


@click.command(cls=Command, examples=["flota service scale web=10 worker=4", "flota service scale --timeout 2m web=10"])
@detach_option
@timeout_option
@result_format_option
@quiet_option("Do not show progress.")
@click.argument("scales", nargs=-1, required=True, metavar="SERVICE=REPLICAS...", shell_complete=completion.scales)
@with_session
async def scale(
    session: Session, scales: tuple[str, ...], detach: bool, stall_timeout: float | None, form: str | None, quiet: bool
) -> None:
    """Set the number of replicas of one or more services. All are checked before any is changed."""
    wanted = [_scale(text) for text in scales]
    found = await lookup.every(session, lookup.service, [name for name, _ in wanted])
    changes = []
    for (name, replicas), service in zip(wanted, found, strict=True):
        try:
            spec = scaled(service, replicas, warn)
        except InvalidInput as error:
            raise CommandFailed(f"{name}: {error}") from None
        changes.append((service, spec, f"{name} scaled to {replicas}"))
    options = FollowOptions(detach, quiet, form, stall_timeout)
    await change_each(session, changes, options)


def _scale(text: str) -> tuple[str, int]:
    name, equals, count = text.partition("=")
    if not equals or not name or not count.isascii() or not count.isdigit():
        raise BadFlag(f"invalid scale {text!r}: SERVICE=REPLICAS is needed, such as web=3")
    return name, int(count)
