"""`flota migrate`."""

from collections.abc import Sequence
from contextlib import suppress
lazy import asyncio

import click
lazy import grpc

from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.client.retry import retry_on_conflict
from flota.client.session import failure_of
from flota.client.text.formatting import suggestion
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.output.routes import listing_if_known
lazy from flota.client.connection.docker_over_ssh import docker_relay
lazy from flota.client.findings import findings_of, report
lazy from flota.client.volume_data import import_state
lazy from flota.docker_api.docker_swarm import DockerSwarm
lazy from flota.docker_api.migration import INSECURE, MIRROR, Key, MigrationPlan, Step, ThisSwarm, plan
lazy from flota.docker_api.migration_data import scripts
lazy from flota.docker_api.swarm_reader import read_swarm
lazy from flota.rpc.errors import FlotaError, names_in
lazy from flota.specs.errors import SpecError
lazy from flota.specs.findings import PORT_CLOSED
lazy from flota.specs.messages.error_reasons import refused_change
lazy from flota.specs.routing.definitions import read_file
lazy from flota.specs.routing.reverse_proxy import MIDDLEWARES, PURPOSE
lazy from flota.specs.rules.files import check_file_spec
lazy from flota.specs.versions import without_replaced
lazy from flota.terminal.content import read_content
lazy from flota.terminal.output.objects import print_data
lazy from flota.v1 import control_pb2 as control
lazy from flota.v1 import specs_pb2 as specs
lazy from flota.v1.control_pb2 import CheckChangesRequest, GetClusterRequest, UpdateClusterRequest
lazy from flota.v1.objects_pb2 import Config, Node
lazy from flota.v1.specs_pb2 import ClusterSpec, ServiceSpec

# SwarmKit's limit.
_TOO_LARGE = 500 << 10
# Seconds for a node to say which of its volumes have only an image's files.
_VOLUMES_TIMEOUT = 4.0
# The mark of each action in the plan, and what follows the object's name.
_SHOWN = {
    "create": ("+", ""),
    "refuse": ("!", ""),
    "skip": ("-", ": is left out"),
    "same": ("=", ": is here already"),
    "differs": ("~", ": is here already and stays, but Docker's differs in "),
}


@click.command(
    cls=Command,
    examples=[
        "flota migrate --from unix:///var/run/docker.sock",
        "flota migrate --from unix:///var/run/docker.sock --secret db-password=./password --apply",
        "flota migrate --from ssh://root@old --skip service/portainer --apply",
    ],
)
@click.option(
    "--from", "source", required=True, metavar="HOST", help="Docker manager to read from: unix:///…, ssh://… or tcp://…"
)
@click.option(
    "--secret",
    multiple=True,
    metavar="NAME=FILE",
    help="File with a secret's data, which Docker does not expose (can be repeated).",
)
@click.option("--skip", multiple=True, metavar="[KIND/]NAME", help="Leave this object out (can be repeated).")
@click.option("--apply", is_flag=True, help="Create what the plan shows. Without it nothing is changed.")
@click.option("--dry-run", is_flag=True, help="Only show the plan, which is the default.")
@data_format_option
@with_session
async def migrate(
    session: Session,
    source: str,
    secret: tuple[str, ...],
    skip: tuple[str, ...],
    apply: bool,
    dry_run: bool,
    form: str | None,
) -> None:
    """Copy networks, configs, secrets, services and registry settings from a Docker swarm.

    Shows the plan for each object. The Docker swarm is not changed, and names that exist here already are skipped.
    Objects that cannot be copied are listed with the reason; --apply then creates nothing. A service whose data is
    still in Docker, or that has run to its end there, is created stopped. The commands that start it are printed.
    """
    if apply and (dry_run or form):
        raise BadFlag("--apply cannot be combined with --dry-run or --format")
    data: dict[str, bytes] = {}
    for text in secret:
        name, equals, file = text.partition("=")
        if not (name and equals and file):
            raise BadFlag(f"invalid --secret {text!r}: NAME=FILE is needed")
        data[name] = read_content(file, "secret", _TOO_LARGE)
    source_swarm = await _read(source)
    for kind, error in source_swarm.unread.items():
        session.warn(f"the plan is made without Docker's {kind}: {error}")
    made = await _checked_plan(session, source_swarm, data, skip, is_attempt=apply)
    if form:
        print_data({"steps": list(map(_step_data, made.steps)), "notes": list(made.notes)}, form)
    else:
        echo(*_lines(made))
    if apply and made.blocked:
        count = f"{len(made.blocked)} of {len(made.steps)}"
        raise CommandFailed(f"nothing was created: {count} objects cannot be copied; leave one out with --skip NAME")
    if apply:
        await _make(session, made)
    if not form:
        _print_commands(made, is_applied=apply)


async def _read(source: str) -> DockerSwarm:
    if not source.startswith("ssh://"):
        try:
            return await read_swarm(source)
        except FlotaError as failure:
            raise CommandFailed(str(failure)) from None
    async with docker_relay(source.removeprefix("ssh://")) as relay:
        try:
            return await read_swarm(source, relay.path)
        except FlotaError as failure:
            of_ssh = relay.last_error and f"Docker at {source} does not answer: {relay.last_error}"
            raise CommandFailed(of_ssh or str(failure)) from None


async def _checked_plan(
    session: Session, source: DockerSwarm, secrets: dict[str, bytes], skip: tuple[str, ...], *, is_attempt: bool
) -> MigrationPlan:
    """Plan until the leader accepts all that remains. It names only the first object that it refuses."""
    here = await _this_swarm(session)
    skipped = _skipped(skip, plan(source, here, secrets))
    refused: dict[Key, str] = {}
    while True:
        made = plan(source, here, secrets, skipped, refused)
        refusal = await _first_refusal(session, made, is_attempt=is_attempt)
        if refusal is None:
            return made
        step, why = refusal
        refused[step.key] = why


def _skipped(skip: tuple[str, ...], whole: MigrationPlan) -> set[Key]:
    """The objects that --skip names."""
    skipped = set()
    for text in skip:
        keys = {step.key for step in whole.steps if text in (step.name, f"{step.kind}/{step.name}")}
        if not keys:
            similar = suggestion(text, [step.name for step in whole.steps])
            raise BadFlag(f"invalid --skip {text!r}: Docker has no such object{similar}")
        if len(keys) > 1:
            raise BadFlag(f"invalid --skip {text!r}: {' or '.join(sorted(map('/'.join, keys)))} is needed")
        skipped |= keys
    return skipped


async def _first_refusal(session: Session, plan: MigrationPlan, *, is_attempt: bool = False) -> tuple[Step, str] | None:
    """Have the leader try the whole plan. If it would succeed, print the leader's warnings."""
    request = CheckChangesRequest(is_attempt=is_attempt)
    steps = [step for step in plan.steps if step.spec is not None and not isinstance(step.spec, specs.ClusterSpec)]
    for step in steps:
        call = getattr(request.changes.add(), f"create_{step.kind}")
        try:
            if isinstance(step.spec, specs.ServiceSpec):
                call.defers_ports = True
            call.spec.CopyFrom(step.spec)
            if isinstance(step.spec, specs.SecretSpec | specs.ConfigSpec):
                # The leader's trial ignores the data, which may be large or confidential.
                check_file_spec(step.kind, step.spec)
                call.spec.ClearField("data")
        except SpecError as error:
            return step, str(error)
    if not steps:
        return None
    try:
        answer = await session.control.CheckChanges(request)
        # Docker's ports bypass the firewall, so a closed one would lose its clients.
        if closed := [finding for finding in findings_of(answer) if finding.code == PORT_CLOSED]:
            # The findings of a single change may name no service.
            step = next(one for one in steps if one.kind == "service" and closed[0].service in ("", one.name))
            return step, "; ".join(one.but(service="") for one in closed if one.service == closed[0].service)
        report(answer, session.warn)
    except grpc.aio.AioRpcError as error:
        details = error.details() or ""
        refused = refused_change(names_in(error), details)
        for step in steps if error.code() != grpc.StatusCode.UNAVAILABLE else ():
            if refused and refused[:2] == (step.kind, step.name):
                return step, refused[2]
        if error.code() != grpc.StatusCode.PERMISSION_DENIED:
            raise
        session.warn(f"the leader has not checked the plan: {details}")
    return None


async def _this_swarm(session: Session) -> ThisSwarm:
    swarm = (await session.control.GetCluster(control.GetClusterRequest())).cluster.spec
    networks = (await session.control.ListNetworks(control.ListNetworksRequest())).networks
    configs = (await session.control.ListConfigs(control.ListConfigsRequest())).configs
    secrets = (await session.control.ListSecrets(control.ListSecretsRequest())).secrets
    services = (await session.control.ListServices(control.ListServicesRequest())).services
    nodes = (await session.control.ListNodes(control.ListNodesRequest())).nodes
    names = {
        # An empty volume, as from `volume create` or a trial, does not have Docker's data.
        "volume": {volume.name for node in nodes for volume in node.description.volumes if not volume.is_empty},
        MIRROR: {each.rstrip("/") for each in swarm.registry_mirrors},
        INSECURE: set(swarm.insecure_registries),
        "network": {each.spec.annotations.name for each in networks},
        "config": {each.spec.annotations.name for each in configs},
        "secret": {each.spec.annotations.name for each in secrets},
        "service": {each.spec.annotations.name for each in services},
    }
    specs = {each.spec.annotations.name: each.spec for each in services}
    network_names = {each.id: each.spec.annotations.name for each in networks}
    return ThisSwarm(names, specs, network_names, await _seeded_volumes(session, nodes), _entry_points(configs))


def _entry_points(configs: Sequence[Config]) -> set[str]:
    """Return the names of Traefik's entry points that the configs define."""
    names: set[str] = set()
    for config in without_replaced(one for one in configs if one.spec.annotations.labels.get(PURPOSE) == MIDDLEWARES):
        # The content may be hidden from the user.
        with suppress(SpecError):
            names.update(read_file(config.spec.data).kinds.get("entry point", ()))
    return names


async def _seeded_volumes(session: Session, nodes: Sequence[Node]) -> set[str]:
    """Return the volumes whose node confirms that they have only an image's files.

    A node's report may be outdated, so any other volume may have data, which an import must not replace unasked.
    """
    seeded = set()

    async def ask(node: Node) -> None:
        with suppress(TimeoutError, grpc.aio.AioRpcError):
            async with asyncio.timeout(_VOLUMES_TIMEOUT):
                for volume in node.description.volumes:
                    if volume.is_empty and (await import_state(session, volume.name, node_id=node.id)).has_only_seed:
                        seeded.add(volume.name)

    await asyncio.gather(*map(ask, nodes))
    return seeded


def _action(step: Step) -> str:
    if step.exists:
        return "differs" if step.differences else "same"
    if step.is_skipped:
        return "skip"
    return "refuse" if step.spec is None else "create"


def _step_data(step: Step) -> dict[str, object]:
    return {
        "kind": step.kind,
        "name": step.name,
        "action": _action(step),
        "reason": step.why,
        "notes": list(step.notes),
        "differences": list(step.differences),
        "commands": list(step.commands),
    }


def _lines(plan: MigrationPlan) -> list[str]:
    lines = []
    for step in plan.steps:
        mark, remark = _SHOWN[_action(step)]
        lines.append(f"{mark} {step.kind} {step.name}{remark}{', '.join(step.differences)}")
        lines += [f"    {text}" for text in (*([step.why] if step.why else []), *step.notes)]
    if plan.notes:
        lines += ["Labels of nodes, which services may be placed by:", *(f"    {note}" for note in plan.notes)]
    return lines or ["there is nothing to copy"]


def _print_commands(plan: MigrationPlan, *, is_applied: bool) -> None:
    if not is_applied and any(step.commands and not step.exists for step in plan.steps):
        echo("Run the following steps only after --apply: they stop services in Docker that flota does not have yet.")
    for names, lines in scripts({step.name: step.hold for step in plan.steps if step.commands}):
        head = f"To start service{'s' if names[1:] else ''} {', '.join(names)}, run in this order:"
        echo(*[head, *(f"    {line}" for line in lines)])


async def _make(session: Session, plan: MigrationPlan) -> None:
    for step in plan.steps:
        if step.spec is None:
            continue
        try:
            await _create(session, step)
        except grpc.aio.AioRpcError as error:
            raise CommandFailed(f"{step.kind} {step.name}: {failure_of(error, session.host)}") from None
        echo(f"Created {step.kind} {step.name}{' (stopped)' if step.commands else ''}")
    await _name_closed_routes(session, plan)


async def _name_closed_routes(session: Session, plan: MigrationPlan) -> None:
    """Print new route warnings. This runs last, because a route may use a middleware of a service created later."""
    routed = {step.name: step.notes for step in plan.steps if isinstance(step.spec, ServiceSpec) and step.spec.routes}
    if not routed:
        return
    for service in (await listing_if_known(session, ())).answer.services:
        for warning in service.warnings:
            if warning not in routed.get(service.service_name, (warning,)):
                echo(f"service {service.service_name}: {warning}", err=True)


async def _create(session: Session, step: Step) -> None:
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
            request = control.CreateServiceRequest(spec=step.spec, defers_ports=True)
            await session.control.CreateService(request)


async def _add_to_swarm(session: Session, more: ClusterSpec) -> None:
    async def once() -> None:
        cluster = (await session.control.GetCluster(GetClusterRequest())).cluster
        cluster.spec.MergeFrom(more)
        await session.control.UpdateCluster(UpdateClusterRequest(version=cluster.meta.version, spec=cluster.spec))

    await retry_on_conflict(once)
