"""`flota stack export`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.client.names import no_such_stack
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.client.images.image_pins import is_in_registry
lazy from flota.client.stacks.inventory import inventory
lazy from flota.specs.services.task_images import images_on
lazy from flota.stacks.compose.writing import to_yaml
lazy from flota.stacks.translation import exporting, for_docker
lazy from flota.terminal.output.objects import print_compose
lazy from flota.v1.control_pb2 import ListNetworksRequest


@click.command(cls=Command, examples=["flota stack export shop > compose.yml", "flota stack export --for swarm shop"])
@click.option(
    "--for",
    "tool",
    type=click.Choice(["compose", "swarm"]),
    help="Adapt the file to docker compose, or to docker stack deploy.",
)
@data_format_option
@click.argument("name", metavar="STACK", shell_complete=completion.stacks)
@with_session
async def export(session: Session, name: str, tool: str | None, form: str | None) -> None:
    """Print the running STACK as a Compose file.

    The file has the names of secrets, not their contents. Deploying it under the same stack name changes nothing.
    """
    existing = await inventory(session, name)
    if not existing.services:
        raise await no_such_stack(session, name)
    networks = (await session.control.ListNetworks(ListNetworksRequest())).networks
    specs = [service.spec for service in existing.services.values()]
    made = exporting.export(name, specs, {network.id: network for network in networks}, existing.configs)
    if tool:
        pinned = sorted({image for spec in specs for image in images_on(spec.task, None) if "@" in image})
        answers = await session.gather(*(is_in_registry(session, image) for image in pinned))
        for_docker.without_digests(made, [image for image, found in zip(pinned, answers, strict=True) if not found])
    if tool == "swarm":
        for_docker.for_swarm(made)
    print_compose(to_yaml(made.tree), form)
    for warning in made.warnings:
        echo(f"Warning: {warning}", err=True)
