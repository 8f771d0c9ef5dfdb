"""`flota service rm`."""

import click

from flota.cli import completion
from flota.cli.batch import remove_each
from flota.cli.groups import Command
from flota.client import lookup
from flota.terminal.session import Session, with_session
lazy from flota.client.findings import findings_of
lazy from flota.v1.control_pb2 import RemoveServiceRequest


@click.command(cls=Command, examples=["flota service rm web worker"])
@click.argument("services", nargs=-1, required=True, metavar="SERVICE...", shell_complete=completion.services)
@with_session
async def rm(session: Session, services: tuple[str, ...]) -> None:
    """Remove services and their tasks."""

    async def remove(wanted: str) -> None:
        found = await lookup.service(session, wanted)
        for finding in findings_of(await session.control.RemoveService(RemoveServiceRequest(service_id=found.id))):
            session.warn(finding.but(service=found.spec.annotations.name))

    await remove_each(session, services, remove)
