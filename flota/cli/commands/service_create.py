"""`flota service create`."""

import os
from typing import Any

import click

from flota.cli import completion
from flota.cli.groups import Command
from flota.cli.service.options import create_options
from flota.specs.access.ownership import STACK
from flota.terminal.session import Session, with_session
lazy from flota.cli.arguments.environment import read_environment
lazy from flota.cli.service.flags import spec_of_flags
lazy from flota.cli.service.outcome import FollowOptions
lazy from flota.cli.service.references import fill_in
lazy from flota.client.findings import findings_of
lazy from flota.client.images.image_pins import pin
lazy from flota.client.images.registry_auth import credentials_for
lazy from flota.client.routing import route_hosts
lazy from flota.client.routing.routes import follow_labels, unread_labels
lazy from flota.specs.findings import Finding, Severity
lazy from flota.v1.control_pb2 import CreateServiceRequest
lazy from flota.v1.specs_pb2 import ServiceSpec


@click.command(
    cls=Command,
    context_settings={"allow_interspersed_args": False},
    examples=[
        "flota service create --name web --replicas 3 -p 8080:80 nginx:1.27",
        "flota service create --name agent --mode global --mount type=bind,src=/var/log,dst=/logs,readonly busybox top",
        "flota service create --name once --mode replicated-job --replicas 10 --max-concurrent 2 busybox date",
        "flota service create --name report --mode replicated-job --schedule '0 3 * * *' --time-zone Europe/Madrid app",
    ],
)
@create_options
@click.argument("image", shell_complete=completion.images)
@click.argument("arguments", nargs=-1, metavar="[COMMAND] [ARG]...")
@with_session
async def create(session: Session, /, image: str, arguments: tuple[str, ...], **flags: Any) -> None:
    """Create a service from IMAGE. Each of its tasks runs COMMAND, or the image's own command."""
    warnings = _misplaced_options(arguments, flags)
    flags["env"] = read_environment(flags["env_file"], flags["env"], os.environ)
    spec = spec_of_flags(image, arguments, flags, warnings.append)
    await fill_in(session, spec)
    if spec.annotations.labels or spec.task.container.labels:
        warnings += unread_labels(spec) if spec.routes else await follow_labels(session.control, spec, type(spec)())
    if flags["with_registry_auth"]:
        spec.task.container.registry_auth = credentials_for(image, session.warn)
    if not flags["no_resolve_image"]:
        warnings += await pin(session, spec)
    answer = await session.control.CreateService(CreateServiceRequest(spec=spec))
    warnings += findings_of(answer)
    warnings += _implied_stack(spec, answer.service.spec)
    if spec.routes:
        warnings += await route_hosts.host_warnings(session, spec.routes, (), route_hosts.look_up)
    options = FollowOptions(flags["detach"], flags["quiet"], flags["form"], flags["stall_timeout"])
    options.tell(answer.service, answer.service.id, warnings)
    await options.wait(session, [answer.service])


def _misplaced_options(arguments: tuple[str, ...], flags: dict[str, Any]) -> list[str]:
    """Warn if the container's arguments begin with options that were probably meant for flota."""
    if not arguments or not arguments[0].startswith("-"):
        return []
    given = {argument.partition("=")[0] for argument in arguments}
    names = [name for name in ("name", "replicas", "publish", "constraint") if f"--{name}" in given and not flags[name]]
    return [f"--{name} goes to the container; if it is meant for flota, put it before the image" for name in names[:1]]


def _implied_stack(sent: ServiceSpec, stored: ServiceSpec) -> list[str]:
    """Note that the leader has put the service into its operator's stack, unless its name or a label asked for that."""
    name, stack = stored.annotations.name, stored.annotations.labels.get(STACK)
    if not stack or STACK in sent.annotations.labels or name.startswith(f"{stack}_"):
        return []
    text = f"service {name} belongs to your stack {stack}, and is removed with it"
    return [Finding(text, Severity.NOTE, remedy=f"to manage it in the stack's file later, name it {stack}_{name}")]
