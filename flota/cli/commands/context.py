"""`flota context`: manages the saved connections to swarms."""

import os
import sys
from pathlib import Path
lazy import asyncio

import click

from flota.cli import completion
from flota.cli.arguments.filters import Filters
from flota.cli.arguments.options import format_option, quiet_option, row_filter_option
from flota.cli.groups import Command, Group
from flota.client.connection import contexts, credentials
from flota.client.connection.addresses import DEFAULT_HOST, SSH, TCP, address_of, machines_of, socket_path
from flota.client.connection.contexts import Context
from flota.client.connection.targets import Target, target_of
from flota.client.errors import ClientError, Unavailable
from flota.client.session import connect
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import BadFlag, CommandFailed, fail_with
from flota.terminal.output.screen import echo
from flota.terminal.output.tables import Column, print_rows
from flota.terminal.session import warn
lazy from flota.client.users.browser import open_in_browser
lazy from flota.client.users.invitations import PREFIX, Invitation, accept
lazy from flota.client.users.sign_on import origin_of, sign_on
lazy from flota.rpc.auth.rights import role_word
lazy from flota.rpc.auth.x509_facts import validity
lazy from flota.v1.control_pb2 import GetClusterRequest
lazy from flota.v1.types_pb2 import NodeRole

_COLUMNS = (Column("Name", "NAME"), Column("Managers", "MANAGERS"))


@click.group(cls=Group, aliases={"create": "add"})
def context() -> None:
    """Manage contexts: saved connections to swarms, usable from any machine."""


@context.command(
    cls=Command,
    short_help="Add a swarm, by SSH, an invitation, a certificate or single sign-on",
    examples=[
        "flota context add prod ssh://root@m1 ssh://root@m2 ssh://root@m3",
        "flota context add prod FLTINV-1-...",
        "flota context add prod - < invitation.txt",
        "flota context add prod --cert-path ann tcp://m1",
        "flota context add prod --sso https://admin.example.com",
    ],
)
@click.option(
    "--cert-path",
    type=click.Path(file_okay=False, path_type=Path),
    metavar="DIR",
    help="With tcp://: the directory written by `flota user create` (FLOTA_CERT_PATH).",
)
@click.option("--sso", metavar="URL", help="Log in by single sign-on at this dashboard, for a short-lived certificate.")
@click.option(
    "--use/--no-use", default=None, help="Make it current (default: if it is the first, and no local daemon runs)."
)
@click.argument("words", nargs=-1, metavar="NAME MANAGER...|INVITATION")
def add(words: tuple[str, ...], cert_path: Path | None, sso: str | None, use: bool | None) -> None:
    """Add a context, after checking that its swarm is reachable.

    MANAGER is ssh://[USER@]HOST[:PORT] (root or a user with sudo) or tcp://HOST[:PORT] (a user's certificate). With an
    INVITATION (- reads it from standard input), the private key is generated on this machine. Commands go to the first
    reachable manager; with a certificate, the other managers are discovered. With --sso the managers are optional, and
    the same command renews an expired certificate.
    """
    words = tuple(sys.stdin.readline(1 << 16).strip() if word == "-" else word for word in words)
    lines = [word for word in words if word.startswith(PREFIX)]
    invitation = Invitation.parse(lines[0]) if lines else None
    others = [word for word in words if word not in lines]
    name = others.pop(0) if others and "://" not in others[0] else ""
    if (invitation is not None or sso is not None) and not name:
        name = "swarm"
    if use is None:
        use = not contexts.names() and not os.path.exists(socket_path(DEFAULT_HOST))  # noqa: TID251
    if sso is not None:
        if invitation is not None or cert_path is not None or not all(word.startswith(TCP) for word in others):
            raise BadFlag("--sso goes only with a name and tcp:// managers")
        _add_by_sign_on(name, sso, others)
        _announce(name, use)
        return
    if not name or not (others or invitation) or not all(word.startswith((SSH, TCP)) for word in others):
        raise BadFlag("a name is needed, and then ssh://[USER@]HOST, tcp://HOST or an invitation")
    address = address_of(",".join([*others, *(TCP + one for one in (invitation.managers if invitation else ()))]))
    scheme = SSH if address.startswith(SSH) else TCP
    if cert_path is not None and (invitation is not None or scheme == SSH):
        raise BadFlag("--cert-path is for tcp:// managers without an invitation")
    contexts.check_free(name)
    new = Context(name, tuple(scheme + one for one in dict.fromkeys(machines_of(address))))
    if scheme == SSH:
        contexts.save(new._replace(swarm=asyncio.run(_swarm_of(new))))
    elif invitation is not None:
        # An invitation can be used only once, so first check that the key can be stored.
        contexts.replace_file(new.directory / "key.pem", b"")
        try:
            _, made = asyncio.run(accept(invitation._replace(managers=tuple(machines_of(new.address)))))
        except ClientError:
            contexts.remove(name)
            raise
        contexts.save(new, made.files)
    else:
        given = credentials.read(cert_path or Target(address).certificates, address)
        asyncio.run(_check_user(Target(address, credentials=credentials.pack(address, given))))
        contexts.save(new, given.files)
    _announce(name, use)


def _add_by_sign_on(name: str, url: str, managers: list[str]) -> None:
    origin, hosts = (
        origin_of(url),
        [TCP + one for one in machines_of(address_of(",".join(managers)))] if managers else [],
    )
    former = contexts.load(name) if name in contexts.names() else None
    if former is None or former.sso != origin:
        contexts.check_free(name)
    else:
        hosts = hosts or list(former.hosts)

    def show(link: str, check_code: str) -> None:
        echo("Open this link in a browser on this computer:", link, err=True)
        echo(f"Allow the request only if the page shows the code {check_code}.", err=True)
        open_in_browser(link)

    user, given, learned = asyncio.run(sign_on(origin, show))
    named = tuple(TCP + one for one in learned)
    new = Context(name, tuple(hosts) or named, named, sso=origin)
    asyncio.run(_check_user(Target(new.address, credentials=credentials.pack(new.address, given))))
    contexts.save(new, given.files)
    end = validity(given.certificate)[1]
    echo(f"Logged in as {user.name} ({role_word(user.role)}) until {end:%Y-%m-%d %H:%M} UTC", err=True)


def _announce(name: str, use: bool) -> None:
    echo(name)
    if use:
        _use(name)
    elif contexts.current() != name:
        echo(f"To send commands there: flota context use {shell_words(name)}", err=True)


async def _check_user(target: Target) -> None:
    async with connect(target) as session:
        await session.control.GetCluster(GetClusterRequest())


async def _swarm_of(new: Context) -> str:
    """Return the swarm ID that all reachable managers share. Connects to one at a time, because ssh may prompt."""
    swarms: dict[str, str] = {}
    unreachable: list[str] = []
    for host in new.hosts:
        try:
            async with connect(host) as session:
                info = await session.info()
        except Unavailable as error:
            unreachable.append(str(error))
            continue
        if new.hosts[1:] and (not info.cluster_id or info.role != NodeRole.NODE_ROLE_MANAGER):
            raise CommandFailed(f"{host} is not a manager of a swarm")
        swarms[info.cluster_id] = host
    if len(swarms) > 1:
        raise CommandFailed(f"{' and '.join(swarms.values())} are of different swarms: add a context for each")
    if not swarms:
        fail_with(unreachable)
    for line in unreachable:
        warn(line)
    return next(iter(swarms))


@context.command("use", cls=Command, examples=["flota context use prod", "flota context use default"])
@click.argument("name", shell_complete=completion.contexts)
def use_command(name: str) -> None:
    """Send later commands to a context; `default` is this machine's daemon."""
    _use(name)
    echo(name)


def _use(name: str) -> None:
    contexts.use(name)
    echo(f'Current context is now "{name}"', err=True)
    for variable in ("FLOTA_HOST", "FLOTA_CONTEXT", "FLOTA_CREDENTIALS"):
        if os.environ.get(variable):
            warn(f"{variable} is set, and overrides the current context")


@context.command(cls=Command, examples=["flota context ls"])
@row_filter_option("name", "current")
@format_option
@quiet_option("Print only names.")
@click.pass_context
def ls(ctx: click.Context, form: str | None, quiet: bool, filters: Filters) -> None:
    """List the contexts; * marks the current one."""
    settings = ctx.find_root().obj
    try:
        target = target_of(settings.host, settings.context)
        current = target.context.name if target.context else contexts.DEFAULT if target.address == DEFAULT_HOST else ""
        if not current:
            warn(f"commands go to {target.address}: a flag or a variable overrides the current context")
    except ClientError as error:
        warn(str(error))
        current = ""
    addresses = {contexts.DEFAULT: DEFAULT_HOST}
    for name in contexts.names():
        try:
            addresses[name] = contexts.load(name).address
        except ClientError:
            addresses[name] = "(damaged)"
    marked = form in (None, "", "table") and not quiet
    rows = [
        {"Name": f"{name} *" if marked and name == current else name, "Managers": address, "Current": name == current}
        for name, address in addresses.items()
    ]
    print_rows(_COLUMNS, filters.rows(rows), form, quiet, {"Current": "CURRENT"}, key="Name")


@context.command(cls=Command, examples=["flota context rm prod"])
@click.option(
    "-f", "--force", is_flag=True, help="Allow removing the current context; commands then use the local daemon."
)
@click.argument("names", nargs=-1, required=True, metavar="NAME...", shell_complete=completion.contexts)
def rm(names: tuple[str, ...], force: bool) -> None:
    """Remove contexts from this machine, with their keys."""
    failures = []
    for name in names:
        try:
            if name == contexts.current() != contexts.DEFAULT and not force:
                raise CommandFailed(f"context {name} is in use: use another one first, or give --force")
            contexts.remove(name)
        except ClientError as error:
            failures.append(error.lines)
        else:
            echo(name)
    fail_with(failures)
