"""`flota swarm update`."""

from functools import partial
from typing import Any

import click

from flota.cli.groups import Command
from flota.cli.swarm.options import cluster_options, options_only_of, unlock_words
from flota.client.retry import retry_on_conflict
from flota.specs.settings.swarm import SWARM_SETTINGS
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.progress.subnets import report_renumbering, subnet_change, subnet_options
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import apply_settings, read_flag, read_settings
lazy from flota.specs import features
lazy from flota.specs.networks.firewall_exemptions import Ports, exempt_owners
lazy from flota.specs.settings.row import Setting
lazy from flota.specs.syntax.ports import port_number, protocol_of
lazy from flota.v1.control_pb2 import GetClusterRequest, GetUnlockKeyRequest, UpdateClusterRequest
lazy from flota.v1.objects_pb2 import Cluster, FirewallExemptions
lazy from flota.v1.specs_pb2 import ClusterSpec
lazy from flota.v1.types_pb2 import NodeTunnels


@click.command(
    cls=Command,
    examples=[
        "flota swarm update --task-history-limit 2",
        "flota swarm update --cert-expiry 720h",
        "flota swarm update --dashboard 8443",
        "flota swarm update --default-addr-pool 10.200.0.0/16",
        "flota swarm update --require-signature registry.example.com/team=cosign.pub",
        "flota swarm update --allow-registry registry.example.com --allow-registry docker.io/library",
    ],
)
@cluster_options
@subnet_options
@click.option(
    "--enforce-firewall",
    multiple=True,
    metavar="PORT[-PORT][/PROTOCOL]|all",
    help="Let the nodes' firewalls decide about a port that was published before 0.11.0; can be repeated.",
)
@options_only_of("swarm update")
@with_session
async def update(session: Session, /, **flags: Any) -> None:
    """Change the swarm's configuration."""
    if all(value in (None, ()) for value in flags.values()):
        names = ", ".join(f"--{name.replace('_', '-')}" for name in flags)
        raise BadFlag(f"nothing to change: give one of {names}")

    values = read_settings(SWARM_SETTINGS, flags)
    subnets = subnet_change(flags)

    async def once() -> tuple[Cluster, int]:
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
        _check_features(cluster, values)
        apply_settings(cluster.spec, values)
        request = UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec, subnets=subnets)
        for text in flags["enforce_firewall"]:
            request.enforce_firewall.extend(read_flag("enforce-firewall", partial(_exempt, cluster), text))
        return (await session.control.UpdateCluster(request)).cluster, cluster.renumbering.number

    updated, before = await retry_on_conflict(once)
    echo("Swarm updated.")
    is_always = updated.spec.node_tunnels == NodeTunnels.NODE_TUNNELS_ALWAYS
    if is_always and flags["node_tunnels"]:
        echo("The nodes now need UDP 51822 between them. To test that: flota network doctor")
    elif is_always and flags["encrypt_networks"] is False:
        session.warn("traffic between nodes stays encrypted; to end that: flota swarm update --node-tunnels required")
    if flags["autolock"]:
        key = (await session.control.GetUnlockKey(GetUnlockKeyRequest())).unlock_key
        echo(*unlock_words(key))
    if subnets is not None:
        await report_renumbering(session, updated, before)


def _exempt(cluster: Cluster, text: str) -> list[FirewallExemptions.Ports]:
    """Return the ports that a value of --enforce-firewall names. Raises BadFlag, BadValue, CommandFailed."""
    if text == "all":
        return list(cluster.firewall_exemptions.ports)
    numbers, _, protocol = text.partition("/")
    first, dash, last = numbers.partition("-")
    ports = Ports(protocol=protocol_of(protocol or "tcp", text), first=port_number(first, text))
    ports.last = port_number(last, text) if dash else ports.first
    if ports.last < ports.first:
        raise BadFlag(f"invalid --enforce-firewall {text!r}: the range ends before it begins")
    if not exempt_owners(cluster.firewall_exemptions, ports.protocol, range(ports.first, ports.last + 1)):
        raise CommandFailed(f"port {text} has no exception: the nodes' firewalls decide about it already")
    return [ports]


def _check_features(cluster: Cluster, values: dict[Setting, Any]) -> None:
    """Refuse settings that a leader of the previous release would store and ignore. Raises CommandFailed."""
    for setting, value in values.items():
        alone = ClusterSpec()
        apply_settings(alone, {setting: value})
        for feature in features.used_by(alone):
            if not features.supports(cluster, feature):
                raise CommandFailed(features.refusal(cluster, feature, setting.long_flag))
