"""Flags shared by `swarm init`, `join` and `update`, and the check of addresses."""

from collections.abc import Callable
from typing import Any

import click

from flota.cli import completion
from flota.cli.arguments.options import all_of, refused_option, setting_option
from flota.client.connection.addresses import split_address
from flota.specs.settings.swarm import SWARM_SETTINGS
from flota.terminal.failures import BadFlag

DEFAULT_PORT = 2377


def address_options[F: Callable[..., Any]](function: F) -> F:
    """Options for the addresses on which this node listens and is reached."""
    return all_of(
        click.option(
            "--advertise-addr",
            metavar="ADDRESS",
            help="Address, DNS name or interface at which other nodes reach this one, with :PORT if not 2377 "
            "(default: the machine's only address).",
        ),
        click.option("--listen-addr", metavar="ADDRESS", help="Address to listen on (0.0.0.0:2377)."),
        click.option(
            "--data-path-addr",
            metavar="ADDRESS",
            help="Address or interface for overlay traffic (default: the advertised address).",
        ),
        click.option(
            "--availability",
            type=click.Choice(["active", "pause", "drain"]),
            default="active",
            help="Whether the node accepts tasks (active).",
        ),
    )(function)


def cluster_options[F: Callable[..., Any]](function: F) -> F:
    """Add the options for the swarm settings that `swarm init` and `swarm update` share."""
    external_ca = refused_option("--external-ca", "the managers issue all certificates themselves")
    return all_of(options_only_of(""), external_ca)(function)


def options_only_of[F: Callable[..., Any]](command: str) -> Callable[[F], F]:
    """Return the options for the swarm settings that only `command` has."""
    settings = (each for each in SWARM_SETTINGS if each.flag and each.command == command)
    return all_of(
        *(setting_option(each, complete=completion.secrets if each.value == "SECRET" else None) for each in settings)
    )


def unlock_words(key: str) -> list[str]:
    """The message that shows the user a new unlock key."""
    return [
        "To unlock a swarm manager after it restarts, run the `flota swarm unlock`",
        "command and provide the following key:",
        "",
        f"    {key}",
        "",
        "Please remember to store this key in a password manager, since without it you",
        "will not be able to restart the manager.",
        "",
    ]


def checked_address(flag: str, text: str | None, add_port: bool = False) -> str:
    """Validate HOST[:PORT] or an interface name; return "" if none is given. Raises BadFlag for an invalid port."""
    if not text:
        return ""
    host, port = split_address(text)
    if port is None:
        return f"{f'[{host}]' if ':' in host else host}:{DEFAULT_PORT}" if add_port else text
    if not host or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise BadFlag(f"invalid {flag} {text!r}: ADDRESS[:PORT] is needed, such as 192.168.1.10 or 192.168.1.10:2377")
    return text
