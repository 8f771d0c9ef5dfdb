"""`flota swarm join-token`: the command and token for joining."""

import click

from flota.cli.arguments.options import quiet_option, result_format_option
from flota.cli.groups import Command
from flota.client.retry import retry_on_conflict
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.terminal.output.objects import print_object
lazy from flota.v1.control_pb2 import GetClusterRequest, GetJoinTokensRequest, UpdateClusterRequest


@click.command(
    "join-token",
    cls=Command,
    examples=[
        "flota swarm join-token worker",
        "flota swarm join-token --rotate manager",
        "flota swarm join-token --quiet worker",
    ],
)
@click.option("--rotate", is_flag=True, help="Replace the token; the old one is no longer accepted.")
@quiet_option("Print only the token.")
@result_format_option
@click.argument("role", type=click.Choice(["worker", "manager"]))
@with_session
async def join_token(session: Session, role: str, rotate: bool, quiet: bool, form: str | None) -> None:
    """Show the command that joins a node as a worker or manager."""

    async def once() -> None:
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
        await session.control.UpdateCluster(
            UpdateClusterRequest(
                version=cluster.meta.version,
                rotate_worker_token=role == "worker",
                rotate_manager_token=role == "manager",
            )
        )

    if rotate:
        await retry_on_conflict(once)
    answer = await session.control.GetJoinTokens(GetJoinTokensRequest())
    token = answer.tokens.worker if role == "worker" else answer.tokens.manager
    if form:
        print_object({"Role": role, "Token": token, "Addresses": list(answer.addresses)}, form)
        return
    if quiet:
        echo(token)
        return
    if rotate:
        echo(f"Successfully rotated {role} join token.", "")
    if not answer.addresses:
        raise CommandFailed("no manager of this swarm has advertised an address")
    echo(
        f"To add a {role} to this swarm, run the following command:",
        "",
        f"    flota swarm join --token {shell_words(token, answer.addresses[0])}",
        "",
    )
