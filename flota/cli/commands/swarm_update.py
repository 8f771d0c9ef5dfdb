"""`flota swarm update`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from flota.cli.failures import BadFlag, CommandFailed
from flota.cli.groups import Command
from flota.cli.session import Session, talks
from flota.cli.swarm.options import cluster_options, set_cluster_spec, unlock_words
from flota.cli.swarm.subnets import report_renumbering, subnet_change, subnet_options
from flota.client.retry import retry_on_conflict

if TYPE_CHECKING:
    from flota.v1.objects_pb2 import Cluster
    from flota.v1.specs_pb2 import RequiredSignature

_OF_LEVEL_4 = {
    "trusted_proxies": "--trusted-proxy", "acme_eab_secret": "--acme-eab-secret", "acme_profile": "--acme-profile",
    "lost_after": "--lost-after", "volume_on_loss": "--volume-on-loss", "require_signature": "--require-signature",
    "registry_mirror": "--registry-mirror", "insecure_registry": "--insecure-registry",
    "volume_move_bwlimit": "--volume-move-bwlimit", "default_addr_pool": "--default-addr-pool",
    "default_addr_pool_mask_length": "--default-addr-pool-mask-length", "ingress_subnet": "--ingress-subnet",
    "renumber": "--renumber",
    "node_tunnels": "--node-tunnels",
}  # fmt: skip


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
    "--dashboard",
    type=click.IntRange(0, 65535),
    metavar="PORT",
    help="Serve the dashboard to users on this port of every manager, over HTTPS (0 = off).",
)
@click.option(
    "--allow-registry",
    multiple=True,
    metavar="HOST[/PATH]",
    help="Registry that images of services may come from; can be repeated, replaces the current ones ('' = any).",
)
@click.option(
    "--registry-mirror",
    multiple=True,
    metavar="URL",
    help="Mirror of Docker Hub for all nodes; can be repeated, replaces the current ones ('' = none).",
)
@click.option(
    "--insecure-registry",
    multiple=True,
    metavar="HOST[:PORT]|CIDR",
    help="Registry that all nodes may reach over plain HTTP or with any certificate; can be repeated, replaces the "
    "current ones ('' = none).",
)
@click.option(
    "--require-signature",
    multiple=True,
    metavar="HOST[/PATH]=KEYFILE",
    help="Require a signature by this public key (cosign) for images from there; can be repeated, replaces the "
    "current ones ('' = none).",
)
@talks
async def update(session: Session, /, **flags: Any) -> None:
    """Change the swarm's configuration."""
    from flota.v1.control_pb2 import GetClusterRequest, GetUnlockKeyRequest, UpdateClusterRequest

    if all(value in (None, ()) for value in flags.values()):
        names = ", ".join(f"--{name.replace('_', '-')}" for name in flags)
        raise BadFlag(f"nothing to change: give one of {names}")

    signatures = [_required(each) for each in flags["require_signature"] if each]
    subnets = subnet_change(flags)

    async def once() -> tuple[Cluster, int]:
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
        _check_level(cluster.feature_level, flags)
        set_cluster_spec(cluster.spec, flags)
        if flags["dashboard"] is not None:
            cluster.spec.dashboard.port = flags["dashboard"]
        if flags["allow_registry"]:
            cluster.spec.allowed_registries[:] = [each for each in flags["allow_registry"] if each]
        if flags["registry_mirror"]:
            cluster.spec.registry_mirrors[:] = filter(None, flags["registry_mirror"])
        if flags["insecure_registry"]:
            cluster.spec.insecure_registries[:] = filter(None, flags["insecure_registry"])
        if flags["require_signature"]:
            del cluster.spec.required_signatures[:]
            cluster.spec.required_signatures.extend(signatures)
        request = UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec, subnets=subnets)
        return (await session.control.UpdateCluster(request)).cluster, cluster.renumbering.number

    updated, before = await retry_on_conflict(once)
    click.echo("Swarm updated.")
    if flags["autolock"]:
        key = (await session.control.GetUnlockKey(GetUnlockKeyRequest())).unlock_key
        click.echo(unlock_words(key))
    if subnets is not None:
        await report_renumbering(session, updated, before)


def _check_level(level: int, flags: dict[str, Any]) -> None:
    """A leader of an earlier release would store these settings, and ignore them. Raises CommandFailed."""
    for name, flag in _OF_LEVEL_4.items():
        value = flags[name]
        if level < 4 and (any(value) if isinstance(value, tuple) else value):
            raise CommandFailed(
                f"{flag} needs feature level 4, and the swarm has {level}: upgrade flota on all managers; "
                "the level rises ten minutes after the last"
            )


def _required(text: str) -> RequiredSignature:
    """Raises BadFlag."""
    from flota.v1.specs_pb2 import RequiredSignature

    registry, equals, file = text.partition("=")
    if not (registry and equals and file):
        raise BadFlag(f"invalid --require-signature {text!r}: HOST[/PATH]=KEYFILE is needed")
    try:
        return RequiredSignature(registry=registry, public_key=Path(file).read_bytes())
    except OSError as error:
        raise BadFlag(f"invalid --require-signature {text!r}: {file}: {error.strerror}") from None
