"""`flota volume import` and `volume export`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import label_option, quiet_option, result_format_option
from flota.cli.groups import Command
from flota.cli.volumes.options import node_option
from flota.terminal.failures import OUTPUT_CLOSED, BadFlag
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.cli.volumes import data
lazy from flota.specs.syntax.pairs import key_value
lazy from flota.specs.syntax.units import parse_duration
lazy from flota.v1.volume_data_pb2 import ExportRequest, ImportStart

_node_option = node_option("The volume's node.")


@click.command(
    "import",
    cls=Command,
    examples=[
        "flota volume import shop_db /var/lib/docker/volumes/shop_db/_data",
        "flota volume import --replace shop_db shop_db.tar.gz",
        "ssh old cat db.tar.zst | flota volume import db -",
    ],
)
@click.option("--replace", is_flag=True, help="Replace the volume's data, and keep that as VOLUME.replaced-TIME.")
@label_option
@result_format_option
@_node_option
@quiet_option("Show no progress.")
@click.argument("name", metavar="VOLUME", shell_complete=completion.volumes)
@click.argument("source", metavar="SOURCE", type=click.Path(readable=False))
@with_session
async def import_(
    session: Session,
    name: str,
    source: str,
    replace: bool,
    labels: tuple[str, ...],
    node: str,
    quiet: bool,
    form: str | None,
) -> None:
    """Fill a new or empty volume from SOURCE: a directory on the node, a tar archive, or - for standard input.

    Owners, modes, ACLs, extended attributes, hard links and holes are kept. The import is all or nothing. Until a task
    has used the volume, another import from the same directory copies only the changes.
    """
    start = ImportStart(name=name, replace=replace)
    start.labels.update(read_flag("label", key_value, text) for text in labels)
    data.report(session, start, await data.import_volume(session, start, source, node, quiet), form)


@click.command(
    cls=Command,
    streams=lambda given: given["path"] == "-",
    closed_status=OUTPUT_CLOSED,
    examples=["flota volume export -o shop_db.tar shop_db", "flota volume export shop_db | zstd >shop_db.tar.zst"],
)
@click.option(
    "-o", "--output", "path", default="-", metavar="FILE", help="Archive to write (default: standard output)."
)
@click.option("--pause", metavar="DURATION", help="Longest freeze of the volume's writers (default: 5s).")
@_node_option
@quiet_option("Show no progress.")
@click.argument("name", metavar="VOLUME", shell_complete=completion.volumes)
@with_session
async def export(session: Session, name: str, path: str, pause: str | None, node: str, quiet: bool) -> None:
    """Write a volume's files as a tar archive, with owners, modes, ACLs, extended attributes, hard links and holes.

    If tasks use the volume, they are frozen briefly, and the archive is crash-consistent.
    """
    request = ExportRequest(name=name)
    if pause is not None:
        nanoseconds = read_flag("pause", parse_duration, pause)
        if nanoseconds <= 0:
            raise BadFlag(f"invalid --pause {pause!r}: a duration above 0 is needed")
        request.pause.FromNanoseconds(nanoseconds)
    await data.export_volume(session, request, path, node, quiet)
