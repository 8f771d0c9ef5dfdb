"""`flota user`: manages users that connect to the swarm from other machines."""

from __future__ import annotations

import os
import secrets
import shlex
from pathlib import Path
from typing import TYPE_CHECKING, cast

import click

from flota.cli.failures import BadFlag, CommandFailed
from flota.cli.groups import Command, Group, Lazy
from flota.cli.options import format_option, quiet_option
from flota.cli.output.tables import Column, print_rows
from flota.cli.session import Session, talks

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.serialization.pkcs12 import PKCS12PrivateKeyTypes

ROLES = ("viewer", "operator", "admin")
_COLUMNS = (
    Column("Name", "NAME"),
    Column("Role", "ROLE"),
    Column("Stacks", "STACKS"),
    Column("Created", "CREATED"),
    Column("Expires", "EXPIRES"),
)
_LAZY = {
    "create": Lazy("flota.cli.commands.user", "create", "Create a user, with a certificate"),
    "ls": Lazy("flota.cli.commands.user", "ls", "List the users"),
    "rm": Lazy("flota.cli.commands.user", "rm", "Remove users"),
}


@click.group(cls=Group, lazy=_LAZY)
def user() -> None:
    """Manage users (people and programs) that connect to the swarm from other machines."""


@click.command(
    cls=Command,
    examples=[
        "flota user create ann --role operator",
        "flota user create ben --role operator --stack shop",
        "flota user create ann --role viewer --browser",
        "flota user create ann --role viewer --request ann.csr certificates/ann",
        "flota user create ann --role admin && FLOTA_CERT_PATH=ann flota --host tcp://manager1 node ls",
    ],
)
@click.option("--role", type=click.Choice(ROLES), required=True, help="What the user may do.")
@click.option("--stack", "stacks", multiple=True, metavar="NAME", help="Stack that an operator may change (all).")
@click.option(
    "--request",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Certificate request (PEM) for a key that the user made.",
)
@click.option("--browser", is_flag=True, help="Also browser.p12, to import into a browser, and its password.")
@click.argument("name")
@click.argument("directory", metavar="[DIR]", required=False, type=click.Path(file_okay=False, path_type=Path))
@talks
async def create(
    session: Session,
    name: str,
    directory: Path | None,
    role: str,
    stacks: tuple[str, ...],
    request: Path | None,
    browser: bool,
) -> None:
    """Create a user. DIR (the user's name) gets ca.pem, cert.pem and, without --request, a new key.pem."""
    if browser and request is not None:
        raise BadFlag("--browser cannot be combined with --request: browser.p12 contains the private key")
    from flota.rpc.auth.key_requests import create_request
    from flota.v1.users_pb2 import CreateUserRequest, UserRole

    place = directory or Path(name)
    if place.exists() and any(place.iterdir()):
        raise CommandFailed(f"{place} is not empty: name another directory")
    csr, key = _asked(request) if request is not None else create_request()
    wanted = UserRole.Value(f"USER_ROLE_{role.upper()}")
    answer = await session.users.CreateUser(CreateUserRequest(name=name, role=wanted, csr=csr, stacks=stacks))
    _write(place, {"ca.pem": answer.root, "cert.pem": answer.certificate, "key.pem": key})
    click.echo(place)
    if browser:
        password = secrets.token_urlsafe(12)
        _write(place, {"browser.p12": _for_browser(name, answer.certificate, key, password)})
        click.echo(f"The password of {place / 'browser.p12'} is {password}")
    if key:
        # On standard error: scripts read only the directory, from standard output.
        click.echo(docker_context(name, place, (await session.info()).docker_address), err=True)


def docker_context(name: str, place: Path, address: str) -> str:
    """The command that connects the user's docker to this machine; `address` is empty if that API is not served."""
    missing = ""
    if not address:
        address, missing = "MANAGER:2376", " (on managers with flota daemon --docker-listen 0.0.0.0:2376)"
    files = ",".join(f"{word}={place.absolute() / f'{word}.pem'}" for word in ("ca", "cert", "key"))
    return (
        f"For docker{missing}:\n  docker context create {name} --docker {shlex.quote(f'host=tcp://{address},{files}')}"
    )


def _for_browser(name: str, certificate: bytes, key: bytes, password: str) -> bytes:
    """Certificate and key in the format that browsers import (PKCS #12)."""
    from cryptography import x509
    from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, load_pem_private_key, pkcs12

    own, *chain = x509.load_pem_x509_certificates(certificate)
    pair = cast("PKCS12PrivateKeyTypes", load_pem_private_key(key, None))
    encryption = BestAvailableEncryption(password.encode())
    return pkcs12.serialize_key_and_certificates(name.encode(), pair, own, chain, encryption)


def _asked(path: Path) -> tuple[bytes, bytes]:
    """The user's certificate signing request; the private key stays with the user."""
    return path.read_bytes(), b""


def _write(place: Path, files: dict[str, bytes]) -> None:
    place.mkdir(parents=True, exist_ok=True, mode=0o700)
    for name, data in files.items():
        if data:
            with open(os.open(place / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as opened:
                opened.write(data)


@click.command(cls=Command, examples=["flota user ls"])
@format_option
@quiet_option()
@talks
async def ls(session: Session, form: str | None, quiet: bool) -> None:
    """List the users."""
    from flota.v1.users_pb2 import ListUsersRequest, UserRole

    users = (await session.users.ListUsers(ListUsersRequest())).users
    rows = [
        {
            "Name": user.name,
            "Role": UserRole.Name(user.role).removeprefix("USER_ROLE_").lower(),
            "Stacks": ", ".join(user.stacks),
            "Created": f"{user.created_at.ToDatetime():%Y-%m-%d}",
            "Expires": f"{user.expires_at.ToDatetime():%Y-%m-%d}",
        }
        for user in users
    ]
    print_rows(_COLUMNS, rows, form, quiet, key="Name")


@click.command(cls=Command, examples=["flota user rm ann"])
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@talks
async def rm(session: Session, names: tuple[str, ...]) -> None:
    """Remove users. Every manager refuses them at once."""
    from flota.cli.batch import remove_each
    from flota.v1.users_pb2 import RemoveUserRequest

    async def remove(name: str) -> None:
        await session.users.RemoveUser(RemoveUserRequest(name=name))

    await remove_each(session, names, remove)
