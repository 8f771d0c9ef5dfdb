"""`flota swarm join` and `leave`."""

import os

import click
lazy import grpc

from flota.admin.provisioning import TESTED_BY_CALLER
from flota.cli.arguments.options import result_format_option
from flota.cli.groups import Command
from flota.cli.swarm.options import address_options, checked_address
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.admin.doctor.network_checks import warn_of_closed_paths
lazy from flota.specs.docker_api.responses import role
lazy from flota.specs.syntax.text_files import NOT_TEXT, decoded
lazy from flota.terminal.content import read_content
lazy from flota.terminal.output.objects import print_object
lazy from flota.v1.local_pb2 import JoinRequest, LeaveRequest
lazy from flota.v1.types_pb2 import NodeAvailability

# A token has 85 characters; the limit keeps an endless device from being read for ever.
_TOO_LONG = 4096


@click.command(
    cls=Command,
    examples=[
        "flota swarm join --token SWMTKN-1-… 192.168.1.10:2377",
        "flota swarm join --token-file token 192.168.1.10:2377",
        "ssh manager1 flota swarm join-token -q worker | flota swarm join --token-file - manager1",
        "flota swarm join 192.168.1.50",
    ],
)
@address_options
@click.option(
    "--token",
    metavar="TOKEN",
    help="Join token for a worker or a manager; visible in the process list, prefer --token-file.",
)
@click.option(
    "--token-file",
    type=click.Path(dir_okay=False, allow_dash=True),
    help="File with the join token (- = standard input).",
)
@result_format_option
@click.argument("managers", nargs=-1, required=True, metavar="MANAGER...")
@with_session
async def join(
    session: Session,
    managers: tuple[str, ...],
    token: str | None,
    token_file: str | None,
    form: str | None,
    availability: str,
    advertise_addr: str | None,
    listen_addr: str | None,
    data_path_addr: str | None,
) -> None:
    """Join this node to a swarm. MANAGER is the address or DNS name of a manager; several are tried in turn.

    The node then tests its networks to a few other nodes, and names any port or firewall rule that is missing.

    A node that is already in that swarm needs no token. It learns the managers' current addresses, or uses the given
    ones, and keeps its ID, role, labels, volumes and containers.
    """
    session.require_one_node()
    is_member = token is None and token_file is None and await _is_member(session)
    answer = await session.local.Join(
        JoinRequest(
            token="" if is_member else _token(token, token_file),
            addresses=[checked_address("MANAGER", manager, add_port=True) for manager in managers],
            advertise_address=checked_address("--advertise-addr", advertise_addr),
            listen_address=checked_address("--listen-addr", listen_addr, add_port=True),
            data_path_address=data_path_addr or "",
            availability=NodeAvailability.Value(f"NODE_AVAILABILITY_{availability.upper()}"),
        )
    )
    for warning in answer.warnings:
        session.warn(warning)
    if not answer.was_member and not os.environ.get(TESTED_BY_CALLER):
        await warn_of_closed_paths(session)
    if form:
        print_object({"NodeID": answer.node_id, "Role": role(answer.role)}, form)
    elif answer.was_member:
        echo(f"This node is still {role(answer.role)} {answer.node_id} of its swarm, and has the new addresses.")
    else:
        echo(f"This node joined a swarm as a {role(answer.role)}.")
        if answer.replaced_node_id:
            echo(f"It takes the place and labels of node {answer.replaced_node_id}, which this machine was.")


async def _is_member(session: Session) -> bool:
    try:
        info = await session.info()
    except grpc.aio.AioRpcError:
        return False
    return bool(info.node_id or info.is_clone)


def _token(given: str | None, file: str | None) -> str:
    """The token of --token or --token-file. Raises UsageError, CommandFailed."""
    if given is not None and file is not None:
        raise BadFlag("--token and --token-file exclude each other")
    if given is not None:
        return given
    if file is None:
        raise click.UsageError("missing option '--token' or '--token-file'")
    name = "standard input" if file == "-" else file
    try:
        token = decoded(read_content(file, "join token", _TOO_LONG)).strip()
    except UnicodeDecodeError:
        raise CommandFailed(f"{name}: {NOT_TEXT}") from None
    if not token:
        raise CommandFailed(f"{name} is empty: a join token is needed")
    return token


@click.command(cls=Command, examples=["flota swarm leave", "flota swarm leave --force"])
@click.option("-f", "--force", is_flag=True, help="Leave even as the last manager, or if the others lose quorum.")
@with_session
async def leave(session: Session, force: bool) -> None:
    """Make this node leave its swarm; its tasks stop.

    A manager is demoted first, if the others keep their quorum without it.
    """
    session.require_one_node()
    await session.local.Leave(LeaveRequest(force=force))
    echo("Node left the swarm.")
