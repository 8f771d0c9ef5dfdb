"""`flota node update`, `promote` and `demote`: change the specs of nodes."""

from contextlib import suppress
lazy from collections.abc import Awaitable

import click
lazy import grpc

from flota.cli import completion
from flota.cli.arguments.options import data_format_option
from flota.cli.batch import for_each
from flota.cli.groups import Command
from flota.client import lookup
from flota.client.nodes import change, role_findings
from flota.terminal.failures import BadFlag, CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.cli.service.scalars import read_flag
lazy from flota.cli.swarm.maintenance import print_plans
lazy from flota.client.reconnect import until_answered
lazy from flota.specs.syntax.pairs import key_value
lazy from flota.specs.syntax.units import NANO, parse_duration
lazy from flota.terminal.progress.draining import services_on, wait_until_empty
lazy from flota.v1.control_pb2 import ListNodesRequest
lazy from flota.v1.specs_pb2 import NodeSpec
lazy from flota.v1.types_pb2 import NodeAvailability, NodeRole

_COUNT_SECONDS = 2.0


@click.command(
    cls=Command,
    examples=[
        "flota node update --availability drain w1",
        "flota node update --availability drain --dry-run w1",
        "flota node update --availability drain --wait --timeout 5m w1",
        "flota node update --label-add disk=ssd --label-rm old w1",
        "flota node update --role manager w1",
        "flota node update --reserved-for db w1",
    ],
)
@click.option("--availability", type=click.Choice(["active", "pause", "drain"]), help="Whether the node accepts tasks.")
@click.option("--role", type=click.Choice(["worker", "manager"]), help="New role of the node.")
@click.option("--label-add", multiple=True, metavar="KEY=VALUE", help="Add or change a label.")
@click.option("--label-rm", multiple=True, metavar="KEY", help="Remove a label.", shell_complete=completion.node_labels)
@click.option(
    "--reserved-for",
    metavar="NAME",
    help='Run only global services and those with the constraint node.reserved-for==NAME ("" = all).',
)
@click.option(
    "--dry-run",
    "--plan",
    "plan",
    is_flag=True,
    help="With --availability drain: show what would happen, and change nothing.",
)
@click.option("--wait", is_flag=True, help="With --availability drain: wait until tasks and volumes have left.")
@click.option("--timeout", "within", metavar="DURATION", help="Time limit for --wait (default, or 0s: none).")
@click.option("--wait-timeout", metavar="DURATION", help="Like --timeout, but 0s ends the wait at once.")
@data_format_option
@click.argument("node", shell_complete=completion.nodes)
@with_session
async def update(
    session: Session,
    node: str,
    plan: bool,
    wait: bool,
    within: str | None,
    wait_timeout: str | None,
    availability: str | None,
    role: str | None,
    label_add: tuple[str, ...],
    label_rm: tuple[str, ...],
    reserved_for: str | None,
    form: str | None,
) -> None:
    """Change the availability, role, labels or reservation of NODE.

    On a drain, services with update order start-first get new tasks before the old ones stop; others stop first.
    Volumes with one writer move along with their tasks.
    """
    if availability is None and role is None and reserved_for is None and not label_add and not label_rm:
        raise BadFlag("nothing to change: give --availability, --role, --label-add, --label-rm or --reserved-for")
    limit = _time_limit(within, wait_timeout)
    wait = wait or bool(within or wait_timeout)
    if wait and availability != "drain":
        raise BadFlag("--wait goes with --availability drain only")
    if plan and (availability != "drain" or any((wait, role, label_add, label_rm, reserved_for))):
        raise BadFlag("--plan goes with --availability drain alone")
    if form and not plan:
        raise BadFlag("--format goes with --dry-run")
    added = [read_flag("label-add", key_value, text) for text in label_add]

    def apply(spec: NodeSpec) -> None:
        if availability is not None:
            spec.availability = NodeAvailability.Value(f"NODE_AVAILABILITY_{availability.upper()}")
        if role is not None:
            spec.desired_role = NodeRole.Value(f"NODE_ROLE_{role.upper()}")
        if reserved_for is not None:
            spec.reserved_for = reserved_for
        for key in label_rm:
            if key not in spec.annotations.labels:
                raise CommandFailed(f"node {node} has no label {key!r}")
            del spec.annotations.labels[key]
        for key, value in added:
            spec.annotations.labels[key] = value

    if plan:
        await print_plans(session, [await lookup.node(session, node)], drain=True, form=form)
        return
    if not wait:
        if await change(session, node, apply) and role is not None:
            await _warn_of_manager_count(session)
        echo(node)
        return
    service_ids = await services_on(session, await lookup.node(session, node))
    await change(session, node, apply)
    echo(node)
    await wait_until_empty(session, await lookup.node(session, node), service_ids, limit)


async def _warn_of_manager_count(session: Session) -> None:
    """Warn of the number of managers that is left. A command that has demoted its own manager may get no answer."""
    with suppress(grpc.aio.AioRpcError):
        answer = await session.control.ListNodes(ListNodesRequest(), timeout=_COUNT_SECONDS)
        for finding in role_findings(answer.nodes):
            session.warn(finding)


def _time_limit(timeout: str | None, wait_timeout: str | None) -> float | None:
    """The seconds to wait for a drain; None for no limit. Raises BadFlag."""
    if timeout is None:
        return None if wait_timeout is None else read_flag("wait-timeout", parse_duration, wait_timeout) / NANO
    if wait_timeout is not None:
        raise BadFlag("--timeout and --wait-timeout cannot be combined: choose one")
    return read_flag("timeout", parse_duration, timeout) / NANO or None


@click.command(cls=Command, examples=["flota node promote w1 w2"])
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=completion.nodes)
@with_session
async def promote(session: Session, nodes: tuple[str, ...]) -> None:
    """Make nodes managers."""

    def apply(spec: NodeSpec) -> None:
        spec.desired_role = NodeRole.NODE_ROLE_MANAGER

    changed = []

    async def one(node: str) -> str:
        if await change(session, node, apply):
            changed.append(node)
            return f"Node {node} promoted to a manager in the swarm."
        return f"Node {node} is already a manager."

    await for_each(session, nodes, one)
    if changed:
        await _warn_of_manager_count(session)


@click.command(cls=Command, examples=["flota node demote m2 m3"])
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...", shell_complete=completion.nodes)
@with_session
async def demote(session: Session, nodes: tuple[str, ...]) -> None:
    """Make nodes workers."""
    may_have_left = False
    changed = []

    def apply(spec: NodeSpec) -> None:
        spec.desired_role = NodeRole.NODE_ROLE_WORKER

    async def one(node: str) -> str:
        nonlocal may_have_left

        def ask() -> Awaitable[bool]:
            return change(session, node, apply)

        if await (until_answered(session, ask) if may_have_left else ask()):
            changed.append(node)
            # The demoted node may be the manager that this command is connected to.
            may_have_left = not session.one_node
            return f"Manager {node} demoted in the swarm."
        return f"Node {node} is already a worker."

    await for_each(session, nodes, one)
    if changed:
        await _warn_of_manager_count(session)
