"""`flota service update`."""

import os
from typing import Any

import click

from flota.cli import completion
from flota.cli.groups import Command
from flota.cli.service.options import update_options
from flota.client import lookup
from flota.terminal.failures import BadFlag
from flota.terminal.session import Session, with_session
lazy from flota.cli.arguments.environment import read_environment
lazy from flota.cli.commands.service_scale import go_back
lazy from flota.cli.service.flags import changed_spec
lazy from flota.cli.service.outcome import FollowOptions, change
lazy from flota.cli.service.references import fill_in, held_names
lazy from flota.client.images.image_pins import pin
lazy from flota.client.images.registry_auth import credentials_for
lazy from flota.client.routing import route_hosts
lazy from flota.client.routing.routes import follow_labels
lazy from flota.specs.services.replicas import replicas_of
lazy from flota.v1.control_pb2 import ListNetworksRequest, UpdateServiceRequest

# Flags that control the command, not the service's spec.
_CONTROL = {
    "detach",
    "dry_run",
    "stall_timeout",
    "quiet",
    "rollback",
    "form",
    "with_registry_auth",
    "no_resolve_image",
    "isolation",
}


@click.command(
    cls=Command,
    examples=[
        "flota service update --image nginx:1.28 --update-parallelism 2 web",
        "flota service update --env-add LEVEL=debug --publish-rm 80 --network-add backend web",
        "flota service update --dry-run --limit-memory 1g web",
        "flota service update --force web",
    ],
)
@update_options
@click.argument("service", shell_complete=completion.services)
@with_session
async def update(session: Session, /, service: str, **flags: Any) -> None:
    """Change SERVICE; tasks that no longer match its spec are replaced by a rolling update."""
    options = FollowOptions(flags["detach"], flags["quiet"], flags["form"], flags["stall_timeout"], flags["dry_run"])
    if flags["rollback"]:
        others = [name for name, value in flags.items() if name not in _CONTROL and value not in (None, (), False)]
        if others:
            raise BadFlag(f"other flags cannot be combined with --rollback (--{others[0].replace('_', '-')})")
        await go_back(session, service, options)
        return
    found = await lookup.service(session, service)
    network_ids: dict[str, str] = {}
    if flags["network_add"] or flags["network_rm"]:
        networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
        network_ids = {network.spec.annotations.name: network.id for network in networks}
    warnings: list[str] = []
    flags["env_add"] = read_environment((), flags["env_add"], os.environ, "--env-add")
    removed = {kind: flags[f"{kind}_rm"] for kind in ("secret", "config")}
    for kind, names in removed.items():
        flags[f"{kind}_rm"] = await held_names(session, found.spec, kind, names)
    spec = changed_spec(found.spec, flags, network_ids, warnings.append)
    if found.spec.autoscale.max_replicas and not spec.autoscale.max_replicas and flags["replicas"] is None:
        spec.replicated.replicas = replicas_of(found)
    await fill_in(session, spec, found.spec, removed)
    if any(flags.get(f"{where}label_{how}") for where in ("", "container_") for how in ("add", "rm")):
        warnings += await follow_labels(session.control, spec, found.spec)
    if flags["with_registry_auth"]:
        spec.task.container.registry_auth = credentials_for(spec.task.container.image, session.warn)
    if flags["image"] and not flags["no_resolve_image"]:
        warnings += await pin(session, spec, found.spec)
    if flags["route_add"]:
        warnings += await route_hosts.host_warnings(session, spec.routes, found.spec.routes, route_hosts.look_up)
    monitors = [name for name in ("update", "rollback") if flags[f"{name}_monitor"]]
    request = UpdateServiceRequest(
        spec=spec, explicit_monitors=monitors, renew_anon_volumes=flags["renew_anon_volumes"]
    )
    await change(session, found, request, service, options, warnings)
