"""`flota migrate`."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from flota.cli.arguments.options import data_format_option
from flota.cli.failures import BadFlag, CommandFailed
from flota.cli.groups import Command
from flota.cli.output.screen import echo
from flota.cli.session import Session, with_session
from flota.client.lines import multiline
from flota.client.retry import retry_on_conflict
from flota.client.session import failure_of

if TYPE_CHECKING:
    from flota.docker_api.migration import MigrationPlan, Step
    from flota.v1.specs_pb2 import ClusterSpec

# SwarmKit's limit.
_TOO_LARGE = 500 << 10


@click.command(
    cls=Command,
    examples=[
        "flota migrate --from unix:///var/run/docker.sock",
        "flota migrate --from unix:///var/run/docker.sock --secret db-password=./password --apply",
    ],
)
@click.option(
    "--from", "source", required=True, metavar="HOST", help="Docker manager to read from: unix:///… or tcp://…"
)
@click.option(
    "--secret",
    multiple=True,
    metavar="NAME=FILE",
    help="File with a secret's data, which Docker does not expose (can be repeated).",
)
@click.option("--apply", is_flag=True, help="Create what the plan shows. Without it nothing is changed.")
@click.option("--dry-run", is_flag=True, help="Only show the plan, which is the default.")
@data_format_option
@with_session
async def migrate(
    session: Session, source: str, secret: tuple[str, ...], apply: bool, dry_run: bool, form: str | None
) -> None:
    """Copy networks, configs, secrets, services and registry settings from a Docker swarm.

    Shows the plan for each object. The Docker swarm is not changed, and names that exist here already are skipped.
    Objects that cannot be copied are listed with the reason; --apply then creates nothing.
    """
    from flota.cli.arguments.content import read_content
    from flota.cli.output.objects import print_data
    from flota.client.compat.routes import fit_to_managers
    from flota.docker_api.migration import plan
    from flota.docker_api.swarm_reader import read_swarm
    from flota.rpc.errors import FlotaError
    from flota.v1.specs_pb2 import ServiceSpec

    if apply and (dry_run or form):
        raise BadFlag("--apply cannot be combined with --dry-run or --format")
    data: dict[str, bytes] = {}
    for text in secret:
        name, equals, file = text.partition("=")
        if not (name and equals and file):
            raise BadFlag(f"invalid --secret {text!r}: NAME=FILE is needed")
        data[name] = read_content(file, "secret", _TOO_LARGE)
    try:
        source_swarm = await read_swarm(source)
    except FlotaError as failure:
        raise CommandFailed(str(failure)) from None
    made = plan(source_swarm, await _names(session), data)
    for step in made.steps:
        if isinstance(step.spec, ServiceSpec):
            await fit_to_managers(session.control, step.spec)
    if form:
        print_data({"steps": list(map(_step_data, made.steps)), "notes": list(made.notes)}, form)
    else:
        echo(multiline(_lines(made)))
    if not apply:
        return
    if made.blocked:
        raise CommandFailed(f"nothing was created: {len(made.blocked)} of {len(made.steps)} objects cannot be copied")
    await _make(session, made)


async def _names(session: Session) -> dict[str, set[str]]:
    """Names that exist in this swarm."""
    from flota.docker_api.migration import INSECURE, MIRROR
    from flota.v1 import control_pb2 as control

    swarm = (await session.control.GetCluster(control.GetClusterRequest())).cluster.spec
    networks = (await session.control.ListNetworks(control.ListNetworksRequest())).networks
    configs = (await session.control.ListConfigs(control.ListConfigsRequest())).configs
    secrets = (await session.control.ListSecrets(control.ListSecretsRequest())).secrets
    services = (await session.control.ListServices(control.ListServicesRequest())).services
    return {
        MIRROR: {each.rstrip("/") for each in swarm.registry_mirrors},
        INSECURE: set(swarm.insecure_registries),
        "network": {each.spec.annotations.name for each in networks},
        "config": {each.spec.annotations.name for each in configs},
        "secret": {each.spec.annotations.name for each in secrets},
        "service": {each.spec.annotations.name for each in services},
    }


def _step_data(step: Step) -> dict[str, object]:
    action = "same" if step.exists else "refuse" if step.spec is None else "create"
    return {"kind": step.kind, "name": step.name, "action": action, "reason": step.why, "notes": list(step.notes)}


def _lines(plan: MigrationPlan) -> list[str]:
    lines = []
    for step in plan.steps:
        mark = "=" if step.exists else "!" if step.spec is None else "+"
        lines.append(f"{mark} {step.kind} {step.name}{': is here already' if step.exists else ''}")
        lines += [f"    {text}" for text in (*([step.why] if step.why else []), *step.notes)]
    if plan.notes:
        lines += ["Labels of nodes, which services may be placed by:", *(f"    {note}" for note in plan.notes)]
    return lines or ["there is nothing to copy"]


async def _make(session: Session, plan: MigrationPlan) -> None:
    import grpc

    for step in plan.steps:
        if step.spec is None:
            continue
        try:
            await _create(session, step)
        except grpc.aio.AioRpcError as error:
            raise CommandFailed(f"{step.kind} {step.name}: {failure_of(error, session.host)}") from None
        echo(f"Created {step.kind} {step.name}")
    await _name_closed_routes(session, plan)


async def _name_closed_routes(session: Session, plan: MigrationPlan) -> None:
    """Print new route warnings. This runs last, because a route may use a middleware of a service created later."""
    from flota.cli.output.routes import listing_if_known
    from flota.v1.specs_pb2 import ServiceSpec

    routed = {step.name: step.notes for step in plan.steps if isinstance(step.spec, ServiceSpec) and step.spec.routes}
    if not routed:
        return
    for service in (await listing_if_known(session, ())).answer.services:
        for warning in service.warnings:
            if warning not in routed.get(service.service_name, (warning,)):
                echo(f"service {service.service_name}: {warning}", err=True)


async def _create(session: Session, step: Step) -> None:
    from flota.v1 import control_pb2 as control
    from flota.v1 import specs_pb2 as specs

    match step.spec:
        case specs.ClusterSpec():
            await _add_to_swarm(session, step.spec)
        case specs.NetworkSpec():
            await session.control.CreateNetwork(control.CreateNetworkRequest(spec=step.spec))
        case specs.ConfigSpec():
            await session.control.CreateConfig(control.CreateConfigRequest(spec=step.spec))
        case specs.SecretSpec():
            await session.control.CreateSecret(control.CreateSecretRequest(spec=step.spec))
        case specs.ServiceSpec():
            await session.control.CreateService(control.CreateServiceRequest(spec=step.spec))


async def _add_to_swarm(session: Session, more: ClusterSpec) -> None:
    from flota.v1 import features
    from flota.v1.control_pb2 import GetClusterRequest, UpdateClusterRequest

    async def once() -> None:
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
        if not features.supports(cluster, features.REGISTRY_SETTINGS):
            # A leader of an earlier release would store the settings but ignore them.
            raise CommandFailed(f"nothing was created: {features.refusal(cluster, features.REGISTRY_SETTINGS)}")
        cluster.spec.MergeFrom(more)
        await session.control.UpdateCluster(UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec))

    await retry_on_conflict(once)
