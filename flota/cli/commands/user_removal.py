"""`flota user rm` and `flota user transfer`."""

import click

from flota.cli import completion
from flota.cli.groups import Command
from flota.specs.access.delegations import described, removal_effects
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.batch import remove_each
lazy from flota.client.users.users import of_resignation
lazy from flota.v1.users_pb2 import GetCallerRequest, RemoveUserRequest, TransferOwnershipRequest, UserRole


@click.command(cls=Command, examples=["flota user rm ann", "flota user rm --transfer-to ben ann"])
@click.option(
    "--transfer-to",
    "successor",
    metavar="USER",
    shell_complete=completion.users,
    help="First give the users' schedules, followed stacks and followed images to this user.",
)
@click.argument("names", metavar="NAME...", nargs=-1, required=True, shell_complete=completion.users)
@with_session
async def rm(session: Session, names: tuple[str, ...], successor: str | None) -> None:
    """Remove users, and list the objects that ran with their rights. All managers reject the users at once."""
    if successor in names:
        raise BadFlag(f"invalid --transfer-to {successor!r}: that user is being removed")

    async def remove(name: str) -> None:
        await warn_of_resignation(session, name)
        for line in await _transfer(session, name, successor) if successor is not None else ():
            echo(line, err=True)
        for line in removal_effects(name, await session.users.RemoveUser(RemoveUserRequest(name=name))):
            echo(f"flota: warning: {line}", err=True)

    await remove_each(session, names, remove)


@click.command(cls=Command, examples=["flota user transfer ann ben", "flota user transfer deploy deploy"])
@click.argument("name", shell_complete=completion.users)
@click.argument("successor", metavar="USER", shell_complete=completion.users)
@with_session
async def transfer(session: Session, name: str, successor: str) -> None:
    """Give the schedules, followed stacks and followed images of NAME to USER. NAME may have been removed.

    To give them to a user who was removed and created again, name that user twice.

    They then run with the rights of USER. Anyone who can push to a followed repository gets those rights, so choose a
    user who has no more rights than the stack needs.
    """
    echo(*await _transfer(session, name, successor) or [f"{name} owns nothing that can be transferred"])


async def _transfer(session: Session, name: str, successor: str) -> list[str]:
    answer = await session.users.TransferOwnership(TransferOwnershipRequest(name=name, to=successor))
    return [f"the {described(one.kind, one.name)} now belongs to {successor}" for one in answer.transferred]


async def warn_of_resignation(session: Session, name: str) -> None:
    """Warn if `name`, who is about to be no admin, is the caller."""
    caller = (await session.users.GetCaller(GetCallerRequest())).user
    if (caller.name, caller.role) == (name, UserRole.USER_ROLE_ADMIN):
        for finding in await of_resignation(session, name):
            session.warn(finding)
