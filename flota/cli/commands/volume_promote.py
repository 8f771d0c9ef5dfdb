"""`flota volume promote`: fails over to a copy after the loss of a volume's home node."""

import click

from flota.cli import completion
from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.cli.volumes.homes import age_of
from flota.cli.volumes.options import node_option
from flota.client import lookup
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.terminal.output.objects import print_data
lazy from flota.v1.volume_copies_pb2 import PromoteVolumeRequest


@click.command(
    cls=Command,
    examples=[
        "flota volume promote --dry-run dbdata",
        "flota volume promote dbdata",
        "flota volume promote --node w2 dbdata",
    ],
)
@node_option("Take this node's copy instead of the newest.")
@click.option("--dry-run", is_flag=True, help="Only show the chosen copy and its age.")
@data_format_option
@click.argument("name", metavar="VOLUME", shell_complete=completion.volumes)
@with_session
async def promote(session: Session, name: str, node: str, dry_run: bool, form: str | None) -> None:
    """Promote a copy of VOLUME after its home node is lost, or cannot read one of its files.

    The volume's task then starts on the copy's node. Data written after the copy was taken is missing, unless the home
    can still send it. If the former home returns, its directory is renamed to VOLUME.diverged-EPOCH.
    """
    node_id = (await lookup.node(session, node)).id if node else ""
    done = await session.volume_copies.PromoteVolume(PromoteVolumeRequest(name=name, node_id=node_id, dry_run=dry_run))
    taken = done.copy.taken_at.ToDatetime().strftime("%Y-%m-%d %H:%M:%S UTC")
    age = f"which is {age_of(done.copy, done.now)} old: it has all that was written before {taken}"
    if form:
        taken_at = done.copy.taken_at.ToJsonString() if done.copy.HasField("taken_at") else None
        result = {"Volumes": list(done.names), "Node": done.copy.hostname, "TakenAt": taken_at}
        print_data(result | {"Promoted": not dry_run, "WriterMayRun": done.writer_may_run}, form)
    else:
        echo(
            f"{', '.join(done.names)} {'would go' if dry_run else 'goes'} on from the copy on {done.copy.hostname}, "
            + (age if done.copy.HasField("taken_at") else "whose age is unknown")
        )
    if done.writer_may_run:
        echo(
            f"flota: warning: the task on {done.former_hostname} has no lease, and may run until that node returns",
            err=True,
        )
