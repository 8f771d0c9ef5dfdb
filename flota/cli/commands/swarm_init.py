"""`flota swarm init`."""

import ipaddress
from typing import Any

import click

from flota.cli.arguments.options import result_format_option
from flota.cli.groups import Command
from flota.cli.swarm.options import address_options, checked_address, cluster_options, unlock_words
from flota.specs.messages.command_lines import shell_words
from flota.specs.settings.swarm import SWARM_SETTINGS
from flota.terminal.content import read_content
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import apply_settings, read_settings
lazy from flota.terminal.output.objects import print_object
lazy from flota.v1.local_pb2 import InitRequest
lazy from flota.v1.types_pb2 import NodeAvailability, NodeTunnels

_LARGEST_PEM = 1 << 20


@click.command(
    cls=Command,
    examples=[
        "flota swarm init",
        "flota swarm init --advertise-addr eth1",
        "flota swarm init --advertise-addr 192.168.1.10 --default-addr-pool 10.20.0.0/16",
        "flota swarm init --default-addr-pool 10.20.0.0/16 --default-addr-pool fd00:20::/48",
    ],
)
@address_options
@cluster_options
@click.option("--data-path-port", type=int, default=0, help="UDP port of overlay traffic (4789).")
@click.option(
    "--default-addr-pool",
    multiple=True,
    metavar="SUBNET",
    help="Address pool for networks' subnets (10.0.0.0/8); an IPv6 pool gives the default network IPv6, too.",
)
@click.option(
    "--default-addr-pool-mask-length", type=int, default=0, help="Prefix length of those subnets (24; IPv6: 64)."
)
@click.option(
    "--force-new-cluster", is_flag=True, help="Start a new swarm of this manager alone, with the state on its disk."
)
@click.option("--ca-cert", metavar="FILE", help="Root certificate, PEM (default: generated).")
@click.option("--ca-key", metavar="FILE", help="Its private key, PEM: ECDSA or RSA, unencrypted.")
@result_format_option
@with_session
async def init(session: Session, /, form: str | None, **flags: Any) -> None:
    """Create a swarm; this node becomes its first manager."""
    request = request_of(flags)
    session.require_one_node()
    answer = await session.local.Init(request)
    for warning in answer.warnings:
        session.warn(warning)
    if form:
        tokens = {"Worker": answer.tokens.worker, "Manager": answer.tokens.manager}
        shape = {"NodeID": answer.node_id, "Address": answer.address, "JoinTokens": tokens}
        print_object(shape | ({"UnlockKey": answer.unlock_key} if answer.unlock_key else {}), form)
        return
    echo(
        f"Swarm initialized: current node ({answer.node_id}) is now a manager.",
        "",
        "To add a worker to this swarm, run the following command:",
        "",
        f"    flota swarm join --token {shell_words(answer.tokens.worker, answer.address)}",
        "",
        "To add a manager to this swarm, run 'flota swarm join-token manager' and follow the instructions.",
        "",
    )
    if answer.unlock_key:
        echo(*unlock_words(answer.unlock_key))


def request_of(flags: dict[str, Any]) -> InitRequest:
    """Return the request for the command's parsed flags. Raises BadFlag."""
    _check(flags)
    request = InitRequest(
        advertise_address=checked_address("--advertise-addr", flags["advertise_addr"]),
        listen_address=checked_address("--listen-addr", flags["listen_addr"], add_port=True),
        data_path_address=flags["data_path_addr"] or "",
        data_path_port=flags["data_path_port"],
        availability=NodeAvailability.Value(f"NODE_AVAILABILITY_{flags['availability'].upper()}"),
        address_pools=flags["default_addr_pool"],
        subnet_length=flags["default_addr_pool_mask_length"],
        force_new_cluster=flags["force_new_cluster"],
    )
    apply_settings(request.spec, read_settings(SWARM_SETTINGS, flags))
    if flags["encrypt_networks"] is False and not flags["force_new_cluster"]:
        request.spec.node_tunnels = request.spec.node_tunnels or NodeTunnels.NODE_TUNNELS_REQUIRED
    if flags["ca_cert"]:
        request.spec.ca.signing_certificate = read_content(flags["ca_cert"], "root", _LARGEST_PEM)
        request.spec.ca.signing_key = read_content(flags["ca_key"], "root", _LARGEST_PEM)
    return request


def _check(flags: dict[str, Any]) -> None:
    if bool(flags["ca_cert"]) != bool(flags["ca_key"]):
        raise BadFlag("--ca-cert and --ca-key must be given together")
    port, length = flags["data_path_port"], flags["default_addr_pool_mask_length"]
    if port and not 1024 <= port <= 49151:
        raise BadFlag(f"invalid --data-path-port {port}: 1024 to 49151 is needed, or 0 for 4789")
    for text in flags["default_addr_pool"]:
        try:
            pool = ipaddress.ip_network(text)
        except ValueError:
            allowed = "a network such as 10.20.0.0/16 or fd00:20::/48 is needed"
            raise BadFlag(f"invalid --default-addr-pool {text!r}: {allowed}") from None
        if pool.version == 4 and length and length < pool.prefixlen:
            raise BadFlag(
                f"invalid --default-addr-pool-mask-length {length}: the pool {text} is smaller than such a subnet"
            )
    if length and not 8 <= length <= 29:
        raise BadFlag(f"invalid --default-addr-pool-mask-length {length}: 8 to 29 is needed")
