"""`flota login` and `logout`: the user's registry credentials, stored where Docker stores them."""

import sys

import click

from flota.cli.groups import Command
from flota.specs.images.registry_logins import HUB, encoded, key_of, registry_host
from flota.terminal.content import read_text
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.client.images import registry_auth
lazy from flota.v1.local_pb2 import CheckRegistryAuthRequest


@click.command(
    cls=Command,
    examples=["flota login registry:5000", "cat password | flota login --username me --password-stdin registry:5000"],
)
@click.option("-u", "--username", metavar="NAME", help="User name (default: ask).")
@click.option(
    "-p",
    "--password",
    metavar="PASSWORD",
    help="Password; visible to all users of this machine, prefer --password-stdin.",
)
@click.option("--password-stdin", is_flag=True, help="Read the password from standard input.")
@click.argument("server", required=False, default=HUB, metavar="[HOST[:PORT]]")
@with_session
async def login(
    session: Session, server: str, username: str | None, password: str | None, password_stdin: bool
) -> None:
    """Check credentials with a registry through this node, and store them.

    They are stored in ~/.docker/config.json ($DOCKER_CONFIG), or by the credential helper configured there.
    """
    if password is not None and password_stdin:
        raise BadFlag("--password and --password-stdin exclude each other")
    if password_stdin and not username:
        raise BadFlag("--password-stdin needs --username")
    if registry_host(server) == HUB:
        server = HUB
    if "/" in server:
        raise BadFlag(f"invalid registry {server!r}: HOST[:PORT] is needed")
    if not password_stdin and not sys.stdin.isatty() and not (username and password):
        raise BadFlag("there is no terminal to ask on: use --username and --password-stdin")
    user = username or click.prompt("Username", err=True)
    if password_stdin:
        secret = read_text(sys.stdin.buffer).rstrip("\r\n")
    else:
        secret = password if password is not None else click.prompt("Password", hide_input=True, err=True)
    if not secret:
        raise CommandFailed("the password is empty")
    auth = encoded({"username": user, "password": secret}, key_of(server))
    if not session.remote:
        await session.agent.CheckRegistryAuth(CheckRegistryAuthRequest(registry=server, registry_auth=auth))
    if not registry_auth.store(server, user, secret):
        echo(
            "Warning: the password is stored unencrypted in Docker's config.json; a credential helper would keep it "
            "(credsStore)",
            err=True,
        )
    echo("Login stored, unchecked: only a node can try it" if session.remote else "Login Succeeded")


@click.command(cls=Command, examples=["flota logout registry:5000"])
@click.argument("server", required=False, default=HUB, metavar="[HOST[:PORT]]")
def logout(server: str) -> None:
    """Remove the stored credentials for a registry."""
    if registry_auth.erase(server):
        echo(f"Removing login credentials for {server}")
    else:
        echo(f"Not logged in to {server}")
