"""`flota node reboot`: have the leader reboot nodes, one at a time."""

import click

from flota.cli import completion
from flota.cli.arguments.options import data_format_option
from flota.cli.groups import Command
from flota.client import lookup
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.cli.swarm.maintenance import follow_reboots, print_plans, warn_of_reboots
lazy from flota.specs.nodes.node_names import node_name
lazy from flota.specs.nodes.reboots import DEFAULT_TIMEOUT, in_order, needs_reboot
lazy from flota.specs.syntax.units import NANO, duration_message, parse_duration
lazy from flota.v1.control_pb2 import ListNodesRequest
lazy from flota.v1.objects_pb2 import Node
lazy from flota.v1.reboots_pb2 import CancelRebootsRequest, RebootNodesRequest


@click.command(
    cls=Command,
    examples=[
        "flota node reboot --needed",
        "flota node reboot --dry-run w1",
        "flota node reboot w1 w2 m1",
        "flota node reboot --cancel",
    ],
)
@click.option("--needed", is_flag=True, help="Reboot the nodes that require it (/run/reboot-required).")
@click.option("--dry-run", "--plan", "plan", is_flag=True, help="Show what would happen, without changing anything.")
@click.option("--cancel", is_flag=True, help="Take nodes (default: all) out of the queue, or dismiss a failed reboot.")
@click.option("-d", "--detach", is_flag=True, help="Return when the nodes are queued.")
@click.option("--timeout", "within", metavar="DURATION", help="Time limit for each step of each node (15m).")
@data_format_option
@click.argument("nodes", nargs=-1, metavar="[NODE...]", shell_complete=completion.nodes)
@with_session
async def reboot(
    session: Session,
    nodes: tuple[str, ...],
    needed: bool,
    plan: bool,
    cancel: bool,
    detach: bool,
    within: str | None,
    form: str | None,
) -> None:
    """Reboot nodes one at a time, workers first.

    For each node, the leader checks that the swarm can tolerate its absence, moves its tasks, reboots it, and waits for
    it to return. Tasks that are tied to the node, such as the writers of its volumes, are down meanwhile. A node that
    does not return stops the queue. The reboots continue if this command is interrupted.
    """
    if cancel and (needed or plan or detach or within):
        raise BadFlag("--cancel takes only names of nodes")
    if not cancel and needed == bool(nodes):
        raise BadFlag("give either names of nodes or --needed")
    if form and not plan:
        raise BadFlag("--format goes with --dry-run")
    limit = DEFAULT_TIMEOUT * NANO if within is None else read_flag("timeout", parse_duration, within)
    chosen, left_out = await _requiring(session) if needed else (await lookup.every(session, lookup.node, nodes), [])
    if cancel:
        await _cancel(session, chosen)
        return
    # Reboot the connected manager last, because its reboot may end this command.
    own_id = (await session.info()).node_id
    chosen = in_order({node.id: node for node in chosen}.values(), own_id)
    if plan:
        await print_plans(session, chosen, drain=False, form=form)
    elif chosen:
        await warn_of_reboots(session, chosen)
        ids = [node.id for node in chosen]
        request = RebootNodesRequest(node_ids=ids, timeout=duration_message(limit), skip_refused=needed)
        answer = await session.control.RebootNodes(request)
        if detach:
            echo(*map(node_name, chosen))
        else:
            await follow_reboots(session, chosen, answer.requests, limit / NANO)
    if left_out:
        raise CommandFailed(
            f"{', '.join(map(node_name, left_out))} still required a reboot after the last one, and was left out: see "
            "/run/reboot-required.pkgs there"
        )
    if not chosen and not form:
        echo("No node reports that it requires a reboot.")


async def _requiring(session: Session) -> tuple[list[Node], list[Node]]:
    """Split the nodes that require a reboot into those to reboot and those that the last reboot did not fix."""
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    requiring = [node for node in nodes if node.description.reboot_required]
    return list(filter(needs_reboot, requiring)), [node for node in requiring if not needs_reboot(node)]


async def _cancel(session: Session, nodes: list[Node]) -> None:
    answer = await session.control.CancelReboots(CancelRebootsRequest(node_ids=[node.id for node in nodes]))
    for name in answer.cancelled:
        echo(f"{name}: cancelled")
    if answer.continuing:
        raise CommandFailed(f"{answer.continuing} is already rebooting, which cannot be cancelled")
    if not answer.cancelled:
        echo("No reboot is queued.")
