"""`flota user`: manages users that connect to the swarm from other machines."""

import os
import secrets
from collections.abc import Iterable
from pathlib import Path
from typing import cast

import click
lazy from cryptography import x509
lazy from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, load_pem_private_key, pkcs12
lazy from cryptography.hazmat.primitives.serialization.pkcs12 import PKCS12PrivateKeyTypes
lazy from cryptography.x509 import load_pem_x509_certificate
lazy from google.protobuf.duration_pb2 import Duration

from flota.base.wall_time import wall_time
from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import format_option, quiet_option, row_filter_option
from flota.cli.groups import Command, Group, Lazy
from flota.client.connection.addresses import TCP, address_of, machines_of
from flota.client.files import read_file
from flota.specs.access.ownership import STACK
from flota.specs.messages.command_lines import shell_words
from flota.specs.stacks.stack_names import covers, is_prefix
from flota.specs.syntax.pairs import join_fields
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import Session, with_session
lazy from flota.base.files import path_checks
lazy from flota.cli.service.scalars import read_flag
lazy from flota.client.connection.credentials import Credentials, pack
lazy from flota.client.users.users import quota_fields
lazy from flota.rpc.auth.key_requests import create_request
lazy from flota.specs.syntax.units import NANO, parse_cpus, parse_duration, parse_size
lazy from flota.v1.control_pb2 import ListServicesRequest
lazy from flota.v1.users_pb2 import (
    CertifyUserRequest,
    CreateUserRequest,
    CreateUserResponse,
    ListUsersRequest,
    Quota,
    User,
    UserRole,
)

ROLES = ("viewer", "operator", "admin")
_COLUMNS = (
    Column("Name", "NAME"),
    Column("Role", "ROLE"),
    Column("Stacks", "STACKS"),
    Column("Created", "CREATED"),
    Column("Expires", "EXPIRES"),
)
_QUOTA_COLUMNS = (Column("CPUs", "CPUS"), Column("Memory", "MEMORY"))
_LAZY = {
    "invite": Lazy("flota.cli.commands.user_invite", "invite", "Invite a user to generate a key on their own machine"),
    "update": Lazy("flota.cli.commands.user_invite", "update", "Change a user's role, stacks and quota"),
    "create": Lazy("flota.cli.commands.user", "create", "Create a user, with a certificate"),
    "credentials": Lazy("flota.cli.commands.user", "credentials", "Print a new value of FLOTA_CREDENTIALS, for CI"),
    "ls": Lazy("flota.cli.commands.user", "ls", "List the users"),
    "rm": Lazy("flota.cli.commands.user_removal", "rm", "Remove users"),
    "transfer": Lazy(
        "flota.cli.commands.user_removal", "transfer", "Transfer a user's schedules and followed stacks and images"
    ),
}
# Long, because a certificate in an environment variable cannot be renewed in place.
_LIFE_FOR_CI = "8760h"


def _managers(ctx: click.Context, param: click.Parameter, given: tuple[str, ...]) -> tuple[str, ...]:
    return tuple(one for text in given for one in machines_of(address_of(TCP + text.removeprefix(TCP))))


manager_option = click.option(
    "--manager",
    "managers",
    multiple=True,
    metavar="HOST[:PORT]",
    callback=_managers,
    help="Additional address at which the user can reach a manager.",
)


stack_option = click.option(
    "--stack",
    "stacks",
    multiple=True,
    metavar="NAME",
    help="Stack that an operator may change, or a prefix as in 'pr-*' (all).",
    shell_complete=completion.stacks,
)
max_cpus_option = click.option(
    "--max-cpus", metavar="CPUS", help="CPUs that an operator's stacks may reserve together (0: no limit)."
)
max_memory_option = click.option(
    "--max-memory", metavar="SIZE", help="Memory that an operator's stacks may reserve together (0: no limit)."
)


def quota_of(max_cpus: str | None, max_memory: str | None) -> Quota:
    """The values of --max-cpus and --max-memory. Raises BadFlag."""
    return Quota(
        nano_cpus=None if max_cpus is None else read_flag("max-cpus", parse_cpus, max_cpus),
        memory_bytes=None if max_memory is None else read_flag("max-memory", parse_size, max_memory),
    )


async def covered_stacks(session: Session, entries: Iterable[str]) -> list[str]:
    """Return a line for each prefix that names its existing stacks: `pr*` also covers production."""
    if not (prefixes := sorted(set(filter(is_prefix, entries)))):
        return []
    services = (await session.control.ListServices(ListServicesRequest())).services
    existing = sorted({service.spec.annotations.labels.get(STACK, "") for service in services})
    covered = {prefix: ", ".join(stack for stack in existing if covers([prefix], stack)) for prefix in prefixes}
    return [
        f"{prefix} covers {f'these existing stacks: {names}' if names else 'no existing stack'}"
        for prefix, names in covered.items()
    ]


def managers_for_others(session: Session, given: Iterable[str], advertised: Iterable[str]) -> tuple[str, ...]:
    """Return the manager addresses to give to a user. Addresses known to be reachable from outside come first."""
    return tuple(dict.fromkeys((*given, *(machines_of(session.host) if session.remote else ()), *advertised)))


def duration_of(expires: str | None) -> Duration | None:
    """The value of --expires. Raises BadFlag."""
    return None if expires is None else Duration(seconds=read_flag("expires", parse_duration, expires) // NANO)


@click.group(cls=Group, lazy=_LAZY)
def user() -> None:
    """Manage users (people and programs) that connect to the swarm from other machines."""


@click.command(
    cls=Command,
    examples=[
        "flota user create ann --role operator",
        "flota user create ben --role operator --stack shop",
        "flota user create deploy --role operator --stack shop --ci",
        "flota user create previews --role operator --stack 'pr-*' --max-cpus 4 --max-memory 8G --ci",
        "flota user create ann --role viewer --browser",
        "flota user create ann --role viewer --request ann.csr certificates/ann",
        "flota user create ann --role admin && FLOTA_CERT_PATH=ann flota --host tcp://manager1 node ls",
    ],
)
@click.option("--role", type=click.Choice(ROLES), required=True, help="Role of the user.")
@stack_option
@max_cpus_option
@max_memory_option
@click.option(
    "--request",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Certificate request (PEM) for a key that the user generated.",
)
@click.option("--browser", is_flag=True, help="Also write browser.p12 for a browser, and print its password.")
@click.option("--ci", is_flag=True, help="Print one value for the secret variable FLOTA_CREDENTIALS; write no files.")
@click.option(
    "--expires", metavar="DURATION", help="Fixed lifetime of the certificate, without renewal (--ci: a year)."
)
@manager_option
@click.argument("name")
@click.argument("directory", metavar="[DIR]", required=False, type=click.Path(file_okay=False, path_type=Path))
@with_session
async def create(
    session: Session,
    name: str,
    directory: Path | None,
    role: str,
    stacks: tuple[str, ...],
    max_cpus: str | None,
    max_memory: str | None,
    request: Path | None,
    browser: bool,
    ci: bool,
    expires: str | None,
    managers: tuple[str, ...],
) -> None:
    """Create a user. DIR (the user's name) gets ca.pem, cert.pem and, without --request, a new key.pem."""
    if browser and request is not None:
        raise BadFlag("--browser cannot be combined with --request: browser.p12 contains the private key")
    if ci and (browser or request is not None or directory is not None):
        raise BadFlag("--ci cannot be combined with --browser, --request or DIR: it writes no files")
    if managers and not ci:
        raise BadFlag("--manager needs --ci")
    place = directory or Path(name)
    if not ci and path_checks.exists(place) and any(place.iterdir()):
        raise CommandFailed(f"{place} is not empty: name another directory")
    # With a request, the private key stays with the user.
    csr, key = (read_file(request), b"") if request is not None else create_request()
    wanted = UserRole.Value(f"USER_ROLE_{role.upper()}")
    life = duration_of(expires or (_LIFE_FOR_CI if ci else None))
    quota, covered = quota_of(max_cpus, max_memory), await covered_stacks(session, stacks)
    answer = await session.users.CreateUser(
        CreateUserRequest(name=name, role=wanted, csr=csr, stacks=stacks, life=life, quota=quota)
    )
    for line in covered:
        echo(line, err=True)
    if ci:
        _print_credentials(session, managers, answer, key)
        return
    _write(place, {"ca.pem": answer.root, "cert.pem": answer.certificate, "key.pem": key})
    echo(str(place))
    if browser:
        password = secrets.token_urlsafe(12)
        _write(place, {"browser.p12": _for_browser(name, answer.certificate, key, password)})
        echo(f"The password of {place / 'browser.p12'} is {password}")
    if key:
        # On standard error: scripts read only the directory, from standard output.
        echo(*docker_context(name, place, (await session.info()).docker_address), err=True)


@click.command(cls=Command, examples=["flota user credentials deploy"])
@click.option("--expires", default=_LIFE_FOR_CI, show_default=True, metavar="DURATION", help="Validity period.")
@manager_option
@click.argument("name", shell_complete=completion.users)
@with_session
async def credentials(session: Session, name: str, expires: str, managers: tuple[str, ...]) -> None:
    """Print a new value of FLOTA_CREDENTIALS for a user.

    Earlier values stay valid until they expire or the user is removed.
    """
    csr, key = create_request()
    answer = await session.users.CertifyUser(CertifyUserRequest(name=name, csr=csr, life=duration_of(expires)))
    _print_credentials(session, managers, answer, key)


def _print_credentials(session: Session, managers: Iterable[str], answer: CreateUserResponse, key: bytes) -> None:
    address = TCP + ",".join(managers_for_others(session, managers, answer.managers))
    echo(pack(address, Credentials(answer.root, answer.certificate, key)))
    end = load_pem_x509_certificate(answer.certificate).not_valid_after_utc
    echo(f"Store it as the secret variable FLOTA_CREDENTIALS. It ends {end:%Y-%m-%d}.", err=True)


def _end(user: User) -> str:
    if user.HasField("expires_at"):
        return f"{user.expires_at.ToDatetime():%Y-%m-%d}"
    if user.subject:
        return "single sign-on"
    return "invited" if user.invitation.expires_at.seconds > wall_time() else "no certificate"


def docker_context(name: str, place: Path, address: str) -> list[str]:
    """The command that points the user's Docker CLI at this machine. `address` is empty if the API is disabled."""
    missing = ""
    if not address:
        address, missing = "MANAGER:2376", " (on managers with flota daemon --docker-listen 0.0.0.0:2376)"
    files = [f"{word}={place.absolute() / f'{word}.pem'}" for word in ("ca", "cert", "key")]
    endpoint = shell_words(join_fields([f"host=tcp://{address}", *files]))
    return [f"For docker{missing}:", f"  docker context create {shell_words(name)} --docker {endpoint}"]


def _for_browser(name: str, certificate: bytes, key: bytes, password: str) -> bytes:
    """Certificate and key in the format that browsers import (PKCS #12)."""
    own, *chain = x509.load_pem_x509_certificates(certificate)
    pair = cast("PKCS12PrivateKeyTypes", load_pem_private_key(key, None))
    encryption = BestAvailableEncryption(password.encode())
    return pkcs12.serialize_key_and_certificates(name.encode(), pair, own, chain, encryption)


def _write(place: Path, files: dict[str, bytes]) -> None:
    place.mkdir(parents=True, exist_ok=True, mode=0o700)
    for name, data in files.items():
        if data:
            with open(os.open(place / name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as opened:
                opened.write(data)


@click.command(cls=Command, examples=["flota user ls"])
@row_filter_option("name", "role", "stack")
@format_option
@quiet_option()
@with_session
async def ls(session: Session, form: str | None, quiet: bool, filters: Filters) -> None:
    """List the users, with the use of their quotas."""
    answer = await session.users.ListUsers(ListUsersRequest())
    rows = [
        {
            "Name": user.name,
            "Role": UserRole.Name(user.role).removeprefix("USER_ROLE_").lower(),
            "Stacks": ", ".join(user.stacks),
            "Created": f"{user.created_at.ToDatetime():%Y-%m-%d}",
            "Expires": _end(user),
            **quota_fields(user.quota, answer.reserved[user.name]),
        }
        for user in answer.users
    ]
    has_quotas = any(user.HasField("quota") for user in answer.users)
    columns = (*_COLUMNS, *_QUOTA_COLUMNS) if has_quotas or form not in (None, "table") else _COLUMNS
    print_rows(columns, filters.rows(rows), form, quiet, key="Name")
