"""`flota swarm unlock` and `unlock-key`: the key that decrypts a manager's disk state (autolock)."""

import sys

import click

from flota.cli.arguments.options import data_format_option, quiet_option
from flota.cli.groups import Command
from flota.cli.swarm.options import unlock_words
from flota.client.retry import retry_on_conflict
from flota.terminal.content import read_line
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.specs.nodes.node_names import node_name
lazy from flota.terminal.output.objects import print_data
lazy from flota.v1.control_pb2 import GetClusterRequest, GetUnlockKeyRequest, ListNodesRequest, UpdateClusterRequest
lazy from flota.v1.local_pb2 import InfoRequest, InfoResponse, UnlockRequest


@click.command(cls=Command, examples=["flota swarm unlock", "flota swarm unlock < key-file"])
@with_session
async def unlock(session: Session) -> None:
    """Unlock this manager after a restart. Prompts for the unlock key, or reads it from standard input."""
    session.require_one_node()
    info = await session.local.Info(InfoRequest())
    if info.state == InfoResponse.STATE_INACTIVE:
        raise CommandFailed("This node is not part of a swarm")
    if info.state == InfoResponse.STATE_ACTIVE:
        raise CommandFailed("swarm is not locked")
    await session.local.Unlock(UnlockRequest(key=_asked()))


def _asked() -> str:
    if sys.stdin.isatty():
        key = str(click.prompt("Please enter unlock key", hide_input=True, err=True))
    else:
        key = read_line(sys.stdin.buffer)
    if not key.strip():
        raise CommandFailed("no unlock key was given")
    return key.strip()


@click.command(
    "unlock-key", cls=Command, examples=["flota swarm unlock-key", "flota swarm unlock-key --rotate --quiet"]
)
@click.option("--rotate", is_flag=True, help="Replace the key; managers that are down still need the old one.")
@quiet_option("Print only the key.")
@data_format_option
@with_session
async def unlock_key(session: Session, rotate: bool, quiet: bool, form: str | None) -> None:
    """Show the unlock key that managers need after a restart."""

    async def once() -> None:
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
        await session.control.UpdateCluster(UpdateClusterRequest(version=cluster.meta.version, rotate_unlock_key=True))

    if rotate:
        await retry_on_conflict(once)
        if not quiet and not form:
            echo("Successfully rotated manager unlock key.", "")
    key = (await session.control.GetUnlockKey(GetUnlockKeyRequest())).unlock_key
    if not key:
        raise CommandFailed("no unlock key is set: autolock is off (swarm update --autolock)")
    if form:
        print_data({"UnlockKey": key}, form)
    else:
        echo(*[key] if quiet else unlock_words(key))
    if rotate:
        await _warn_of_absent_managers(session)


async def _warn_of_absent_managers(session: Session) -> None:
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    managers = (node for node in nodes if node.HasField("manager_status"))
    absent = (
        node for node in managers if node.manager_status.reachability != node.manager_status.REACHABILITY_REACHABLE
    )
    if names := ", ".join(sorted(map(node_name, absent))):
        session.warn(f"keep the old key: these managers are unreachable, and need it until they have rejoined: {names}")
