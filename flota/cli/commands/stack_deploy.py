"""`flota stack deploy`."""

import click

from flota.cli import completion
from flota.cli.arguments.options import detach_option, timeout_option
from flota.cli.groups import Command
from flota.cli.stack.project import file_options, ship_option
from flota.terminal.failures import BadFlag
from flota.terminal.session import Session, with_session
lazy from flota.admin.take_over.command import Flags, take_over
lazy from flota.cli.stack.choice import choose
lazy from flota.cli.stack.preparation import prepare
lazy from flota.client.stacks import actions
lazy from flota.client.stacks.docker_volumes import check_not_handed_back, left_in_docker
lazy from flota.client.stacks.reporting import Options
lazy from flota.specs.findings import Severity, at_least
lazy from flota.terminal.progress.building import build_stack
lazy from flota.terminal.stacks.planning import show_plan, warn_of_files
lazy from flota.terminal.stacks.reporting import printing
lazy from flota.terminal.stacks.shipping import ship_files


@click.command(
    cls=Command,
    examples=[
        "flota stack deploy",
        "flota stack deploy -c compose.yml shop",
        "flota stack deploy -c compose.yml -c production.yml --prune --with-registry-auth shop",
        "generate | flota stack deploy -c - shop",
        "flota stack deploy -c compose.yml --dry-run shop",
        "flota stack deploy --take-over shop",
    ],
)
@file_options
@ship_option
@click.option("--prune", is_flag=True, help="Remove services that the files no longer define.")
@click.option(
    "--resolve-image",
    type=click.Choice(["always", "changed", "never"]),
    default="always",
    show_default=True,
    help="When to ask registries for images' current digests: always, for images that changed in the file, or never.",
)
@click.option(
    "--dry-run",
    "--plan",
    "plan",
    is_flag=True,
    help="Show the changes without making them; exit status 2 if there are any.",
)
@click.option("--format", "form", type=click.Choice(["json", "yaml"]), help="Print the plan as JSON or YAML.")
@click.option("--with-registry-auth", is_flag=True, help="Send your registry credentials to the workers.")
@click.option("--build", "building", is_flag=True, help="Build all services with build:, not only missing images.")
@click.option(
    "--on-failure",
    type=click.Choice(["rollback", "hold"]),
    help="What to do when a service fails (default: roll back if that service is rolled back, otherwise hold).",
)
@click.option(
    "--take-over",
    "taking_over",
    is_flag=True,
    help="Replace the Compose project of that name in this machine's Docker, and carry its data over.",
)
@click.option("-y", "--yes", is_flag=True, help="With --take-over: do not ask for confirmation.")
@detach_option
@timeout_option
@click.option("-q", "--quiet", is_flag=True, help="Do not show progress.")
@click.argument("name", required=False, metavar="[STACK]", shell_complete=completion.stacks)
@with_session
async def deploy(
    session: Session,
    files: tuple[str, ...],
    env_files: tuple[str, ...],
    profiles: tuple[str, ...],
    name: str | None,
    shipping: bool,
    prune: bool,
    resolve_image: str,
    plan: bool,
    form: str | None,
    with_registry_auth: bool,
    building: bool,
    on_failure: str | None,
    taking_over: bool,
    yes: bool,
    detach: bool,
    stall_timeout: float | None,
    quiet: bool,
) -> None:
    """Deploy a stack from Compose files, or update it from them.

    Without arguments, a new stack gets the files and the name that Docker Compose would use.
    """
    if yes and not taking_over:
        raise BadFlag("--yes goes with --take-over: no other deploy asks")
    if taking_over and (detach or form):
        raise BadFlag(f"--take-over cannot be combined with {'--detach' if detach else '--format'}")
    choice = await choose(session, files, env_files, name)
    stack = await prepare(
        session,
        choice,
        profiles,
        building=building,
        preview=plan,
        shipping=shipping,
        taking_over=taking_over,
        resolve_image=resolve_image,
    )
    if not plan:
        await actions.check_applied(session, stack)
    shown = warn_of_files(stack.warnings)
    stack.requires_sources = not detach
    source = ", ".join(choice.paths)
    options = Options(
        prune, resolve_image, with_registry_auth, detach, stall_timeout, source, on_failure=on_failure or ""
    )
    if taking_over:
        await take_over(session, stack, options, Flags(choice.paths, plan, yes, building, shipping, quiet))
        return
    if plan or stack.shipments or stack.builds:
        # The deploy itself checks this too, but only after the uploads and builds.
        await check_not_handed_back(session, stack.name)
    if stack.shipments or stack.local_data:
        await ship_files(session, stack, preview=plan)
    if plan:
        made, findings = await actions.plan(session, stack, options)
        show_plan(made, [*findings, *await left_in_docker(session, stack)], form, shown)
        return
    if form is not None:
        raise BadFlag("--format goes with --plan")
    if stack.builds:
        await build_stack(session, stack, quiet=quiet)
    with printing(stack.name, quiet) as printer:
        # A build has printed the warnings that it added.
        printer.warned.update(at_least(Severity.WARNING, stack.warnings))
        await actions.deploy(session, stack, options, printer)
