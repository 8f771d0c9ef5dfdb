"""`flota node replace`."""

import click

from flota.cli import completion
from flota.cli.groups import Command
from flota.client import lookup
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.session import Session, with_session
lazy from flota.admin.provisioning.removing import known_node
lazy from flota.client.nodes import change, remove
lazy from flota.specs.sort_keys import creation_order
lazy from flota.v1.control_pb2 import ListNodesRequest
lazy from flota.v1.objects_pb2 import Node
lazy from flota.v1.specs_pb2 import NodeSpec
lazy from flota.v1.types_pb2 import NodeRole, NodeState

# Seconds. After `backup restore`, the former nodes are Unknown for half a minute before they are Down.
_UNKNOWN_TIMEOUT = 90.0


@click.command(cls=Command, examples=["flota node replace w3", "flota node replace w3 w7"])
@click.argument("old", shell_complete=completion.nodes)
@click.argument("new", required=False, shell_complete=completion.nodes)
@with_session
async def replace(session: Session, old: str, new: str | None) -> None:
    """Give the labels of the node OLD, which is down, to NEW, and remove OLD.

    Without NEW, OLD must be a hostname that both nodes share. Volumes are not copied: a task whose volume was on OLD
    waits, unless NEW has the same hostname and the volume.
    """
    if new is None:
        former, node = await _pair(session, old)
    else:
        former, node = await lookup.node(session, old), await lookup.node(session, new)
    if former.id == node.id:
        raise CommandFailed(f"{old} and {new} are the same node")
    if former.status.state == NodeState.NODE_STATE_UNKNOWN:
        echo(f"waiting up to {_UNKNOWN_TIMEOUT:.0f} s for the managers to learn whether node {old} is down", err=True)
        former = await known_node(session, former.id, _UNKNOWN_TIMEOUT)
    if former.status.state != NodeState.NODE_STATE_DOWN:
        raise CommandFailed(f"node {old} is not down: stop its machine first")
    if NodeRole.NODE_ROLE_MANAGER in (former.role, former.spec.desired_role):
        raise CommandFailed(f"node {old} is a manager: run flota node demote {shell_words(former.id)} first")

    def inherit(spec: NodeSpec) -> None:
        spec.annotations.labels.update({**former.spec.annotations.labels, **spec.annotations.labels})
        spec.reserved_for = spec.reserved_for or former.spec.reserved_for

    # Remove the old node last, so that the command can be repeated after a failure.
    await change(session, node.id, inherit)
    await remove(session, former.id)
    echo(f"Node {node.id} replaces {former.id}.")


async def _pair(session: Session, hostname: str) -> tuple[Node, Node]:
    """The older and the newer of two nodes with this hostname. Raises CommandFailed."""
    nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
    same = [node for node in nodes if node.description.hostname == hostname]
    if len(same) != 2:
        raise CommandFailed(
            f"nodes with the hostname {hostname}: {len(same)}, not two. Name both: flota node replace OLD NEW"
        )
    former, node = sorted(same, key=lambda one: creation_order(one.meta))
    return former, node
