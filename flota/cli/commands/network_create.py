"""`flota network create`."""

import ipaddress
from typing import Any

import click

from flota.cli.arguments.options import label_option, refused_option, result_format_option
from flota.cli.groups import Command
from flota.terminal.failures import BadFlag
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.specs.syntax.pairs import key_value
lazy from flota.terminal.output.objects import print_object
lazy from flota.v1.control_pb2 import CreateNetworkRequest
lazy from flota.v1.specs_pb2 import NetworkSpec
lazy from flota.v1.types_pb2 import Driver, IpamConfig


@click.command(
    cls=Command,
    examples=[
        "flota network create backend",
        "flota network create --opt encrypted --ipv6 secret",
        "flota network create --subnet 10.9.0.0/24 --gateway 10.9.0.1 --ip-range 10.9.0.128/25 backend",
        "flota network create --opt com.docker.network.driver.mtu=1400 --label team=shop backend",
        "flota network create -d macvlan -o parent=eth0 --subnet 192.168.1.0/24 --ip-range 192.168.1.64/27 lan",
        "flota network create --ingress --ipv6 --subnet 10.11.0.0/16 mesh",
    ],
)
@click.option(
    "-d",
    "--driver",
    default="overlay",
    metavar="DRIVER",
    help="overlay (default), or macvlan or ipvlan to attach to the nodes' LAN.",
)
@click.option("--subnet", "subnets", multiple=True, metavar="SUBNET", help="Subnet (default: from the address pool).")
@click.option("--gateway", "gateways", multiple=True, metavar="ADDRESS", help="Gateway of a subnet.")
@click.option("--ip-range", "ranges", multiple=True, metavar="SUBNET", help="Part of the subnet for tasks' addresses.")
@click.option(
    "--aux-address", "reserved", multiple=True, metavar="NAME=ADDRESS", help="Reserve an address, such as a router's."
)
@click.option("-o", "--opt", "options", multiple=True, metavar="KEY=VALUE", help="Option of the driver.")
@label_option
@click.option("--attachable", is_flag=True, help="Let standalone containers connect.")
@click.option("--internal", is_flag=True, help="Isolate the network from all others.")
@click.option("--ingress", is_flag=True, help="Use it for published ports (routing mesh); only one can exist.")
@click.option("--ipv6", is_flag=True, help="Add IPv6.")
@refused_option("--config-from", "configuration-only networks do not exist")
@refused_option("--config-only", "configuration-only networks do not exist", is_flag=True)
@refused_option("--ipam-opt", "the managers assign addresses, and take no IPAM options")
@click.option("--ipam-driver", type=click.Choice(["default"]), expose_value=False, hidden=True)
@click.option("--scope", type=click.Choice(["swarm"]), help="Accepted for compatibility; always swarm.")
@result_format_option
@click.argument("name")
@with_session
async def create(session: Session, /, name: str, form: str | None, **flags: Any) -> None:
    """Create a network with the given NAME. Services on it find each other by name."""
    answer = await session.control.CreateNetwork(CreateNetworkRequest(spec=_spec(name, flags)))
    if form:
        print_object({"Id": answer.network.id, "Warning": ""}, form)
    else:
        echo(answer.network.id)


def _spec(name: str, flags: dict[str, Any]) -> NetworkSpec:
    spec = NetworkSpec(driver=Driver(name=flags["driver"]))
    spec.annotations.name = name
    spec.annotations.labels.update(read_flag("label", key_value, text) for text in flags["labels"])
    spec.driver.options.update(read_flag("opt", key_value, text) for text in flags["options"])
    spec.attachable, spec.internal, spec.ingress = flags["attachable"], flags["internal"], flags["ingress"]
    spec.ipv6_enabled = flags["ipv6"]
    spec.ipam.extend(_ipam(flags))
    return spec


def _ipam(flags: dict[str, Any]) -> list[IpamConfig]:
    """One entry per subnet, each with the gateway, range and reserved addresses that lie in it."""
    pools = [(_network("--subnet", text), IpamConfig(subnet=text)) for text in flags["subnets"]]

    def pool_of(flag: str, text: str, first: Any) -> IpamConfig:
        for subnet, config in pools:
            if first in subnet:
                return config
        shown = ", ".join(flags["subnets"]) or "none is given"
        raise BadFlag(f"invalid {flag} {text!r}: it must lie within a --subnet ({shown})")

    for text in flags["gateways"]:
        config = pool_of("--gateway", text, _address("--gateway", text))
        if config.gateway:
            raise BadFlag(f"invalid --gateway {text!r}: the subnet {config.subnet} has {config.gateway} already")
        config.gateway = text
    for text in flags["ranges"]:
        config = pool_of("--ip-range", text, _network("--ip-range", text).network_address)
        if config.range:
            raise BadFlag(f"invalid --ip-range {text!r}: the subnet {config.subnet} has {config.range} already")
        config.range = text
    for text in flags["reserved"]:
        key, equals, value = text.partition("=")
        if not key or not equals:
            raise BadFlag(f"invalid --aux-address {text!r}: NAME=ADDRESS is needed")
        pool_of("--aux-address", text, _address("--aux-address", value)).reserved[key] = value
    return [config for _, config in pools]


def _network(flag: str, text: str) -> ipaddress.IPv4Network | ipaddress.IPv6Network:
    try:
        return ipaddress.ip_network(text)
    except ValueError:
        raise BadFlag(f"invalid {flag} {text!r}: a network such as 10.9.0.0/24 is needed") from None


def _address(flag: str, text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    try:
        return ipaddress.ip_address(text)
    except ValueError:
        raise BadFlag(f"invalid {flag} {text!r}: an address such as 10.9.0.1 is needed") from None
