"""`flota swarm update`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from flota.cli.failures import BadFlag, CommandFailed
from flota.cli.groups import Command
from flota.cli.output.screen import echo
from flota.cli.session import Session, with_session
from flota.cli.swarm.options import cluster_options, options_only_of, unlock_words
from flota.cli.swarm.subnets import report_renumbering, subnet_change, subnet_options
from flota.client.retry import retry_on_conflict
from flota.specs.settings.swarm import SWARM_SETTINGS

if TYPE_CHECKING:
    from flota.specs.settings.row import Setting
    from flota.v1.objects_pb2 import Cluster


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
@options_only_of("swarm update")
@with_session
async def update(session: Session, /, **flags: Any) -> None:
    """Change the swarm's configuration."""
    from flota.cli.service.scalars import apply_settings, read_settings
    from flota.v1.control_pb2 import GetClusterRequest, GetUnlockKeyRequest, UpdateClusterRequest
    from flota.v1.types_pb2 import NodeTunnels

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
        echo(unlock_words(key))
    if subnets is not None:
        await report_renumbering(session, updated, before)


def _check_features(cluster: Cluster, values: dict[Setting, Any]) -> None:
    """Refuse settings that a leader of the previous release would store and ignore. Raises CommandFailed."""
    from flota.cli.service.scalars import apply_settings
    from flota.model import features
    from flota.v1.specs_pb2 import ClusterSpec
    from flota.v1.types_pb2 import NodeTunnels

    for setting, value in values.items():
        alone = ClusterSpec()
        apply_settings(alone, {setting: value})
        if alone.node_tunnels == NodeTunnels.NODE_TUNNELS_ALWAYS and not features.supports(
            cluster, features.TUNNELS_ALWAYS
        ):
            raise CommandFailed(features.refusal(cluster, features.TUNNELS_ALWAYS))
        for feature in features.used_by(alone):
            if not features.supports(cluster, feature):
                raise CommandFailed(features.refusal(cluster, feature, setting.long_flag))
