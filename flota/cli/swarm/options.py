"""Flags shared by `swarm init`, `join` and `update`, and their conversion: addresses, the cluster's spec."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

import click

from flota.cli.arguments.options import refused_option
from flota.cli.failures import BadFlag

if TYPE_CHECKING:
    from flota.v1.specs_pb2 import ClusterSpec

F = TypeVar("F", bound=Callable[..., Any])

DEFAULT_PORT = 2377


def _stack(*decorators: Callable[[F], F]) -> Callable[[F], F]:
    def decorate(function: F) -> F:
        for decorator in reversed(decorators):
            function = decorator(function)
        return function

    return decorate


def address_options(function: F) -> F:
    """Options for the addresses on which this node listens and is reached."""
    return _stack(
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
            help="Whether the node takes tasks (active).",
        ),
    )(function)


def cluster_options(function: F) -> F:
    """The cluster's spec."""
    return _stack(
        click.option("--task-history-limit", type=int, help="Number of ended tasks to keep per slot (5; -1 = all)."),
        click.option("--cert-expiry", metavar="DURATION", help="Validity of node certificates (2160h0m0s)."),
        click.option("--dispatcher-heartbeat", metavar="DURATION", help="Interval of the nodes' heartbeats (1s)."),
        refused_option("--external-ca", "the managers issue all certificates themselves"),
        click.option("--snapshot-interval", type=int, help="Number of Raft entries between snapshots (10000)."),
        click.option("--max-snapshots", type=int, help="Number of old Raft snapshots to keep (0)."),
        click.option(
            "--read-lease",
            metavar="DURATION",
            help="Leader lease: faster reads that rely on clocks running at the same rate (0s = off; at most 500ms).",
        ),
        click.option(
            "--autolock/--no-autolock",
            default=None,
            help="Encrypt managers' state on disk; after a restart a manager needs `swarm unlock`.",
        ),
        click.option(
            "--encrypt-networks/--no-encrypt-networks",
            default=None,
            help="Encrypt new networks unless created with --opt encrypted=false.",
        ),
        click.option(
            "--acme-email",
            metavar="ADDRESS",
            help="Obtain certificates for routes from an ACME server (Let's Encrypt); '' = no longer.",
        ),
        click.option("--acme-server", metavar="URL", help="Directory of another ACME server."),
        click.option(
            "--acme-server-root", type=click.File(), help="Root certificate (PEM) of an ACME server of your own."
        ),
        click.option(
            "--acme-dns-command",
            metavar="PATH",
            help="Program on the managers that sets DNS records, for certificates with wildcards (dns-01); '' = none.",
        ),
        click.option(
            "--acme-eab-secret",
            metavar="SECRET",
            help="Secret with KEY_ID:HMAC_KEY, for ACME servers that need an external account binding; '' = none.",
        ),
        click.option(
            "--acme-profile",
            metavar="NAME",
            help="Kind of certificate to ask the ACME server for, such as shortlived; '' = its default.",
        ),
        click.option(
            "--internal-domain",
            "internal_domains",
            multiple=True,
            callback=lambda _context, _option, given: list(given) or None,
            metavar="DOMAIN",
            help="Domain for whose routes the swarm signs certificates; can be repeated, replaces the current ones; "
            "'' = none.",
        ),
        click.option(
            "--trusted-proxy",
            "trusted_proxies",
            multiple=True,
            callback=lambda _context, _option, given: list(given) or None,
            metavar="CIDR",
            help="Network of a CDN or load balancer whose forwarded headers and PROXY protocol the front door "
            "believes; can be repeated, replaces the current ones; '' = none.",
        ),
        click.option(
            "--front-door-constraint",
            "front_door_constraints",
            multiple=True,
            callback=lambda _context, _option, given: list(given) or None,
            metavar="EXPRESSION",
            help="Nodes that answer routes, as node.labels.edge==true; can be repeated, replaces the current ones; "
            "'' = all nodes.",
        ),
        click.option(
            "--floating-address",
            "floating_addresses",
            multiple=True,
            callback=lambda _context, _option, given: list(given) or None,
            metavar="ADDRESS/LENGTH",
            help="Address that one healthy node holds; can be repeated, replaces the current ones; '' = none.",
        ),
        click.option(
            "--volume-move-bwlimit",
            metavar="SIZE",
            help="Bytes a second for each move or copy of a volume; 0 = no limit (0).",
        ),
        click.option(
            "--node-tunnels",
            metavar="required|optional|off",
            help="WireGuard between nodes that are not in one private network (required; upgraded swarms: off).",
        ),
        click.option(
            "--volume-on-loss",
            metavar="wait|empty",
            help="Default of mounts: a task cut off from its volume waits, or starts without its data (wait).",
        ),
        click.option(
            "--lost-after",
            metavar="DURATION|never",
            help="Default of services: how long a node is silent before its tasks get stand-ins "
            "(3s; 15s for a single replica and for jobs).",
        ),
        click.option(
            "--rebalance",
            metavar="off|on-join|always",
            help="Default of services: when to move running tasks to emptier nodes (off).",
        ),
        click.option(
            "--strategy",
            metavar="spread|binpack",
            help="Default of services: prefer the emptiest or the fullest nodes (spread).",
        ),
    )(function)


def set_cluster_spec(spec: ClusterSpec, flags: Mapping[str, Any]) -> None:
    """Set the fields whose flags were given. Raises BadFlag."""
    from flota.cli.service.scalars import choice, read_flag
    from flota.specs.syntax.lost_after import parse_lost_after
    from flota.specs.syntax.units import duration_message, parse_duration, parse_size
    from flota.specs.words import words
    from flota.v1.types_pb2 import NodeTunnels, OnLoss, PlacementStrategy, RebalancePolicy

    for name in ("snapshot_interval", "max_snapshots"):
        if flags[name] is not None and flags[name] < (1 if name == "snapshot_interval" else 0):
            least = "1 or more" if name == "snapshot_interval" else "0 or more"
            raise BadFlag(f"invalid --{name.replace('_', '-')} {flags[name]}: {least} is needed")
    if flags["task_history_limit"] is not None:
        spec.orchestration.task_history_retention_limit = flags["task_history_limit"]
    if flags["snapshot_interval"] is not None:
        spec.raft.snapshot_interval = flags["snapshot_interval"]
    if flags["max_snapshots"] is not None:
        spec.raft.keep_old_snapshots = flags["max_snapshots"]
    for name, field in (
        ("cert_expiry", spec.ca.node_cert_expiry),
        ("dispatcher_heartbeat", spec.dispatcher.heartbeat_period),
        ("read_lease", spec.raft.read_lease),
    ):
        if flags[name] is not None:
            field.CopyFrom(duration_message(read_flag(name, parse_duration, flags[name])))
    if flags.get("lost_after") is not None:
        spec.ClearField("lost_after")
        if (lost_after := read_flag("lost_after", parse_lost_after, flags["lost_after"])) is not None:
            spec.lost_after.CopyFrom(lost_after)
    if flags.get("volume_move_bwlimit") is not None:
        spec.volume_move_rate = read_flag("volume_move_bwlimit", parse_size, flags["volume_move_bwlimit"])
    if flags.get("node_tunnels") is not None:
        spec.node_tunnels = read_flag("node_tunnels", choice(words(NodeTunnels)), flags["node_tunnels"])
    if flags.get("volume_on_loss") is not None:
        spec.volume_on_loss = read_flag("volume_on_loss", choice(words(OnLoss)), flags["volume_on_loss"])
    if flags.get("rebalance") is not None:
        spec.rebalance = read_flag("rebalance", choice(words(RebalancePolicy)), flags["rebalance"])
    if flags.get("strategy") is not None:
        spec.strategy = read_flag("strategy", choice(words(PlacementStrategy)), flags["strategy"])
    if flags["acme_email"] is not None:
        spec.acme.email = flags["acme_email"]
        if not flags["acme_email"]:
            spec.ClearField("acme")
    if flags["acme_server"] is not None:
        spec.acme.server = flags["acme_server"]
    if flags["acme_server_root"] is not None:
        spec.acme.server_root = flags["acme_server_root"].read()
    if flags.get("acme_dns_command") is not None:
        spec.acme.dns_command = flags["acme_dns_command"]
    if flags.get("acme_eab_secret") is not None:
        spec.acme.eab_secret = flags["acme_eab_secret"]
    if flags.get("acme_profile") is not None:
        spec.acme.profile = flags["acme_profile"]
    if flags.get("internal_domains") is not None:
        spec.internal_domains[:] = [domain.strip(".") for domain in flags["internal_domains"] if domain]
    if flags.get("front_door_constraints") is not None:
        spec.front_door_constraints[:] = [expression for expression in flags["front_door_constraints"] if expression]
    if flags.get("trusted_proxies") is not None:
        spec.trusted_proxies[:] = [network for network in flags["trusted_proxies"] if network]
    if flags.get("floating_addresses") is not None:
        spec.floating_addresses[:] = [address for address in flags["floating_addresses"] if address]
    if flags["autolock"] is not None:
        spec.encryption.auto_lock_managers = flags["autolock"]
    if flags["encrypt_networks"] is not None:
        spec.encryption.encrypt_networks = flags["encrypt_networks"]


def unlock_words(key: str) -> str:
    """The message for the user with a new unlock key."""
    return (
        "To unlock a swarm manager after it restarts, run the `flota swarm unlock`\n"
        "command and provide the following key:\n\n"
        f"    {key}\n\n"
        "Please remember to store this key in a password manager, since without it you\n"
        "will not be able to restart the manager.\n"
    )


def checked_address(flag: str, text: str | None, add_port: bool = False) -> str:
    """HOST[:PORT], or an interface's name, empty when not given. Raises BadFlag for an invalid port."""
    if not text:
        return ""
    host, port = _split(text)
    if port is None:
        return f"{f'[{host}]' if ':' in host else host}:{DEFAULT_PORT}" if add_port else text
    if not host or not port.isascii() or not port.isdigit() or not 1 <= int(port) <= 65535:
        raise BadFlag(f"invalid {flag} {text!r}: ADDRESS[:PORT] is needed, such as 192.168.1.10 or 192.168.1.10:2377")
    return text


def _split(text: str) -> tuple[str, str | None]:
    """Host and port of HOST, HOST:PORT, [IPV6], [IPV6]:PORT or IPV6."""
    if text.startswith("["):
        host, _, rest = text[1:].partition("]")
        return host, rest[1:] if rest.startswith(":") else None
    if text.count(":") > 1:
        return text, None
    host, colon, port = text.partition(":")
    return host, port if colon else None
