"""`flota stack follow`, `sync`, `suspend`, `resume` and `unfollow`: deploys from git."""

from typing import IO, Any

import click

from flota.cli import completion
from flota.cli.arguments.options import detach_option, wait_limit_option
from flota.cli.groups import Command
from flota.cli.service.options import Decorator
from flota.terminal.content import read_limited
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.client.stacks.docker_volumes import check_not_handed_back
lazy from flota.client.stacks.git_sync import until_polled
lazy from flota.specs.access.dashboard import host_of
lazy from flota.specs.syntax.units import duration_message, parse_duration
lazy from flota.terminal.interrupts import wait_limit
lazy from flota.v1.control_pb2 import GetClusterRequest
lazy from flota.v1.following_pb2 import (
    EnvFileValues,
    FollowedStack,
    FollowSpec,
    FollowStackRequest,
    SuspendStackRequest,
    SyncStackRequest,
    UnfollowStackRequest,
)

_stack = click.argument("name", metavar="STACK", shell_complete=completion.stacks)


def _secret(flag: str, text: str) -> Decorator:
    return click.option(flag, metavar="SECRET", default="", help=text, shell_complete=completion.secrets)


@click.command(
    cls=Command,
    examples=[
        "flota stack follow shop --git https://git.example.com/shop.git --branch main --path deploy/compose.yml",
        "flota stack follow shop --git git@git.example.com:shop.git --git-secret shop_key --age-secret shop_age",
    ],
)
@click.option("--git", "url", metavar="URL", required=True, help="The repository.")
@click.option("--branch", metavar="NAME", default="main", show_default=True, help="The branch to deploy.")
@click.option(
    "--path", "paths", metavar="FILE", multiple=True, help="Compose file in the repository (default: as in Compose)."
)
@click.option("-e", "--env", "variables", metavar="KEY=VALUE", multiple=True, help="Variable of the Compose files.")
@click.option(
    "--env-secret",
    "variables_secret",
    metavar="SECRET",
    default="",
    help="Secret with variables of the Compose files, as KEY=VALUE lines.",
    shell_complete=completion.secrets,
)
@click.option(
    "--env-file-values",
    type=click.Choice(["all", "committed"]),
    help="Whether `env_file: .env` includes --env and --env-secret (default: unchanged, at first all).",
)
@click.option("--every", metavar="DURATION", help="Time between polls of the branch (1m).")
@_secret("--git-secret", "Secret with TOKEN or USER:TOKEN, or with a private key for SSH.")
@click.option("--known-hosts", type=click.File(), help="Host keys of the SSH server (default: its current key).")
@_secret("--age-secret", "Secret with the age key for files that SOPS has encrypted.")
@_secret("--registry-secret", "Secret with a Docker config.json that has the logins of registries.")
@_secret("--webhook-secret", "Secret that webhooks are signed with.")
@click.option("--prune", is_flag=True, help="Remove services that a commit no longer defines.")
@click.option("--undo-drift", is_flag=True, help="Revert manual changes.")
@click.option(
    "--on-failure",
    "holds_failures",
    type=click.Choice(["rollback", "hold"]),
    default="rollback",
    show_default=True,
    help="What to do when a commit fails.",
)
@detach_option
@wait_limit_option
@_stack
@with_session
async def follow(
    session: Session,
    /,
    name: str,
    every: str | None,
    env_file_values: str | None,
    known_hosts: IO[str] | None,
    detach: bool,
    limit: float | None,
    **fields: Any,
) -> None:
    """Have the managers deploy each new commit of a branch as STACK, with your rights.

    Run it again to change the settings; omitted flags are reset to their defaults.
    """
    if invalid := [one for one in fields["variables"] if "=" not in one]:
        raise BadFlag(f"invalid --env {invalid[0]!r}: KEY=VALUE is needed")
    fields["variables"] = dict(one.split("=", 1) for one in fields["variables"])
    cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
    fields["holds_failures"] = fields["holds_failures"] == "hold"
    spec = FollowSpec(known_hosts=read_limited(known_hosts) if known_hosts else "", **fields)
    if every is not None:
        spec.every.CopyFrom(duration_message(read_flag("every", parse_duration, every)))
    request = FollowStackRequest(name=name, spec=spec)
    if env_file_values:
        request.env_file_values = EnvFileValues.Value(f"ENV_FILE_VALUES_{env_file_values.upper()}")
    await check_not_handed_back(session, name)
    answer = await session.control.FollowStack(request)
    echo(f"Stack {name} follows branch {spec.branch} of {spec.url}")
    if spec.webhook_secret and (host := host_of(cluster)):
        echo(f"Its webhook is https://{host}/hooks/stacks/{name}")
    if not detach:
        await _wait(session, answer.stack, limit)


@click.command(cls=Command, examples=["flota stack sync shop"])
@detach_option
@wait_limit_option
@_stack
@with_session
async def sync(session: Session, name: str, detach: bool, limit: float | None) -> None:
    """Deploy the newest commit of STACK's branch now, even if that commit failed or the stack was changed manually."""
    answer = await session.control.SyncStack(SyncStackRequest(name=name))
    if not detach:
        await _wait(session, answer.stack, limit)


@click.command(cls=Command, examples=["flota stack suspend shop"])
@_stack
@with_session
async def suspend(session: Session, name: str) -> None:
    """Stop deploying commits and reverting manual changes of STACK until `flota stack resume`.

    A deploy in progress continues.
    """
    answer = await session.control.SuspendStack(SuspendStackRequest(name=name, suspended=True))
    running = "; the deploy that has begun continues" if answer.stack.status.run.id else ""
    echo(f"Stack {name} is suspended{running}")


@click.command(cls=Command, examples=["flota stack resume shop"])
@detach_option
@wait_limit_option
@_stack
@with_session
async def resume(session: Session, name: str, detach: bool, limit: float | None) -> None:
    """Follow the branch of a suspended STACK again, and deploy the changes committed in the meantime."""
    answer = await session.control.SuspendStack(SuspendStackRequest(name=name, suspended=False))
    if not detach:
        await _wait(session, answer.stack, limit)


@click.command(cls=Command, examples=["flota stack unfollow shop"])
@_stack
@with_session
async def unfollow(session: Session, name: str) -> None:
    """Stop deploying commits as STACK. The stack keeps running unchanged."""
    await session.control.UnfollowStack(UnfollowStackRequest(name=name))
    echo(name)


async def _wait(session: Session, stack: FollowedStack, limit: float | None) -> None:
    async with wait_limit(limit, f"the sync of stack {stack.name}", "flota stack ls"):
        await until_polled(session, stack, echo)
