"""`flota route retry`."""

import math

import click

from flota.cli import completion
from flota.cli.groups import Command
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.v1.control_pb2 import RetryCertificateRequest


@click.command(cls=Command, examples=["flota route retry shop.example.com"])
@click.argument("host", shell_complete=completion.of_service(lambda service: service.certificate_troubles))
@with_session
async def retry(session: Session, host: str) -> None:
    """Try again to get the certificate of HOST from the ACME server, such as after you have corrected its DNS record.

    The attempt begins at once, unless the server has asked for a pause, or you have asked before and the host has
    failed four times within an hour. The command does not wait for the result, which `flota route explain` shows.
    """
    host = host.lower().rstrip(".")
    answer = await session.control.RetryCertificate(RetryCertificateRequest(host=host))
    if not answer.has_failed:
        echo(f"No attempt for {host} has failed, so there is nothing to retry.")
    elif answer.wait_seconds:
        minutes = math.ceil(answer.wait_seconds / 60)
        echo(f"A new attempt for {host} begins in {minutes} min, to stay within the ACME server's rate limits.")
    else:
        echo(f"A new attempt for {host} begins now.")
