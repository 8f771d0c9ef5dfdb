"""Removes a machine from the swarm and uninstalls flota: drain, leave, purge, remove the node.

The node is removed last, so the command can be repeated after any failure. Volumes are never deleted.
"""

import asyncio
from contextlib import AsyncExitStack, suppress

from flota.admin.packaging.own_files import load_before_deletion
from flota.admin.provisioning import ssh_destinations, uninstall_impact
from flota.admin.provisioning.facts import Facts, gather_facts
from flota.admin.provisioning.rights import require_admin
from flota.admin.provisioning.ssh import MachineFailed, connected, destination_of
from flota.admin.upgrade.plan import absent, is_manager, name_of
from flota.client import lookup
from flota.client.connection.addresses import SSH, machines_of
from flota.client.errors import Missing
from flota.client.nodes import change
from flota.client.reconnect import until_answered
from flota.client.session import Session, connect
from flota.specs.messages.command_lines import shell_words
from flota.terminal.failures import CommandFailed
from flota.terminal.output.screen import echo
from flota.terminal.progress.draining import services_on, wait_until_empty
from flota.v1.control_pb2 import ListNodesRequest, RemoveNodeRequest
from flota.v1.objects_pb2 import Node
from flota.v1.specs_pb2 import NodeSpec
from flota.v1.types_pb2 import NodeAvailability, NodeState

# All in seconds. LEAVE_TIMEOUT covers stopping the node's tasks, and PURGE_TIMEOUT covers apt.
# _UNKNOWN_TIMEOUT is the time that a new leader gets to learn a node's state.
LEAVE_TIMEOUT, PURGE_TIMEOUT, _UNKNOWN_TIMEOUT, _POLL = 3600.0, 900.0, 15.0, 0.5
_UNCHANGED = "nothing was changed"


async def uninstall(host: Session, wanted: str, destination: str, force: bool) -> None:
    """Uninstall a node. An empty `destination` means the one it was added with. Raises ClientError, AioRpcError."""
    await require_admin(host, "node rm")
    node = await known_node(host, wanted)
    name = name_of(node)
    destination = destination_of(destination or ssh_destinations.destination_for(node))
    async with AsyncExitStack() as stack:
        await _check_managers(host, node)
        session, used = await _through_another(host, node, stack)
        machines, unreachable = await stack.enter_async_context(connected([destination]))
        if unreachable:
            raise CommandFailed(f"cannot uninstall {name}: {unreachable[0]} (another destination: --ssh USER@HOST)")
        try:
            facts = await gather_facts(machines[0])
            _check_identity(node, facts)
            if facts.is_held:
                raise MachineFailed(f"its package is held: run apt-mark unhold flota there; {_UNCHANGED}")
            if not force:
                await until_answered(session, lambda: _check_losses(session, node, facts))
            for project in sorted(facts.guarded):
                # This is also the ordinary way to leave the machine of a take-over, so it is no obstacle.
                host.warn(
                    f"Docker on {name} keeps the containers of project {project} under flota's guard, with the data of "
                    "the take-over. They stay locked, and the project can no longer be handed back"
                )
            if facts.node_id:
                await _drain(session, node)
            if not force:
                undo = f"it is drained (undo: flota node update --availability active {shell_words(name)})"
                homes = await until_answered(session, lambda: uninstall_impact.after_drain(session, node))
                _refuse(name, homes, undo if facts.node_id else _UNCHANGED)
            if facts.node_id:
                echo(f"{name}: leaving the swarm")
                # Never force a manager to leave: without a demotion it would still count towards the quorum.
                forced = ["--force"] if force and not is_manager(node) else []
                await machines[0].run("flota", "swarm", "leave", *forced, limit=LEAVE_TIMEOUT)
            echo(f"{name}: removing flota")
            # This command may run on that machine.
            load_before_deletion()
            volumes = (await machines[0].script("uninstall.sh", limit=PURGE_TIMEOUT)).split()
        except MachineFailed as error:
            raise CommandFailed(f"cannot uninstall {name}: {destination}: {error}") from None
        await _remove(session, node)
    for machine in {destination, used}:
        ssh_destinations.remove_manager(ssh_destinations.name_in_use(host), machine)
    if volumes:
        host.warn(f"{name} keeps the data of volume {', '.join(volumes)} in /var/lib/flota/volumes")


async def known_node(session: Session, wanted: str, limit: float = _UNKNOWN_TIMEOUT) -> Node:
    """Look up the node, and wait while its state is Unknown. Healthy nodes are briefly Unknown after an election."""
    deadline = asyncio.get_running_loop().time() + limit
    while True:
        node = await lookup.node(session, wanted)
        if node.status.state != NodeState.NODE_STATE_UNKNOWN or asyncio.get_running_loop().time() > deadline:
            return node
        await asyncio.sleep(_POLL)


async def _check_managers(session: Session, node: Node) -> None:
    """Fail early, before the drain, if `swarm leave` would refuse to remove this manager."""
    if is_manager(node):
        nodes = (await session.control.ListNodes(ListNodesRequest())).nodes
        others = [other for other in nodes if is_manager(other) and other.id != node.id]
        if not others:
            raise CommandFailed(
                f"{name_of(node)} is the only manager: promote another node first, or run flota setup --uninstall there"
            )
        if sum(not absent(other) for other in others) <= len(others) // 2:
            raise CommandFailed(f"without {name_of(node)} the managers would have no quorum (flota node ls)")


async def _through_another(session: Session, node: Node, stack: AsyncExitStack) -> tuple[Session, str]:
    """Return a session that does not go through `node`, and the node's SSH destination if the session had to change."""
    if (await session.info()).node_id != node.id:
        return session, ""
    used = session.tunnel.machine if session.tunnel is not None else ""
    others = [machine for machine in machines_of(session.host) if machine != used] if used else []
    if not others:
        raise CommandFailed(f"this command talks to {name_of(node)} itself: use another manager (-H {SSH}USER@HOST)")
    return await stack.enter_async_context(connect(ssh_destinations.address(",".join(others)))), used


def _check_identity(node: Node, facts: Facts) -> None:
    """Check that the SSH destination still leads to this node, and that a package installed its flota."""
    if facts.has_membership and not facts.node_id:
        raise MachineFailed("its daemon does not say which node it is: see flota info there")
    if facts.node_id != node.id and (facts.node_id or facts.hostname != node.description.hostname or not absent(node)):
        raise MachineFailed(f"that machine ({facts.hostname}) is not this node: give --ssh USER@HOST")
    if facts.state and not facts.installed:
        raise MachineFailed("no Debian package installed flota there: flota swarm leave, flota setup --remove")


async def _check_losses(session: Session, node: Node, facts: Facts) -> None:
    found = await uninstall_impact.before_drain(session, node)
    if facts.node_id and absent(node):
        found.append(f"it cannot be drained, as {absent(node)}")
    if facts.containers:
        found.append(f"it has containers without a service ({facts.containers}): remove them (docker ps --all)")
    _refuse(name_of(node), found, _UNCHANGED)


def _refuse(name: str, reasons: list[str], state: str) -> None:
    if reasons:
        raise CommandFailed(f"cannot uninstall {name}: {'; '.join(reasons)}; {state}, and --force goes on")


async def _drain(session: Session, node: Node) -> None:
    def drain(spec: NodeSpec) -> None:
        spec.availability = NodeAvailability.NODE_AVAILABILITY_DRAIN

    echo(f"{name_of(node)}: draining")
    # List the services first: `services_on` skips tasks that the drain has already told to stop.
    service_ids = await until_answered(session, lambda: services_on(session, node))
    await until_answered(session, lambda: change(session, node.id, drain))
    if not absent(node):
        await wait_until_empty(session, node, service_ids, None)


async def _remove(session: Session, node: Node) -> None:
    # The node has left, but the managers may not have marked it down yet.
    request = RemoveNodeRequest(node_id=node.id, force=True)
    # An earlier attempt may have succeeded although its response was lost.
    with suppress(Missing):
        await until_answered(session, lambda: session.control.RemoveNode(request))
