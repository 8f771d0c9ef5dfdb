"""Records the machines' SSH destinations: those of managers in the user's context, and every node's in a label."""

import os
import re
from collections.abc import Sequence

from flota.client.connection import contexts
from flota.client.connection.addresses import SSH, machines_of
from flota.client.errors import Conflict
from flota.client.session import Session
from flota.terminal.session import warn
from flota.v1.objects_pb2 import Node

# The node label with the SSH destination, which `node rm --uninstall` uses.
DESTINATION_LABEL = "flota.ssh"


def address(destination: str) -> str:
    """Return the destination as a value for -H."""
    return f"{SSH}{destination}"


def destination_for(node: Node) -> str:
    """Return the destination with which the node was added, or else root at its address."""
    host = f"[{node.status.address}]" if ":" in node.status.address else node.status.address
    return node.spec.annotations.labels.get(DESTINATION_LABEL) or f"root@{host}"


def name_for(given: str, hostname: str, destinations: Sequence[str], is_begun: bool) -> str:
    """Return the context name for --init. An earlier run's context may be reused. Raises InvalidInput, Conflict.

    `is_begun` means that the first machine is already a manager. Otherwise, a context that lists machines outside
    `destinations` is not reused, because it may belong to another swarm.
    """
    name = given or re.sub(r"[^a-zA-Z0-9_.+-]", "-", hostname)[:63]
    contexts.check_name(name)
    known = set(_machines(contexts.load(name))) if name in contexts.names() else {destinations[0]}
    if name == contexts.DEFAULT or destinations[0] not in known or not (is_begun or known <= set(destinations)):
        raise Conflict(
            f"context {name} exists, for other machines: give --context-name NAME, or remove it (flota context rm); "
            "no machine was changed"
        )
    return name


def begin(name: str, destination: str, swarm: str) -> None:
    """Create the context, replacing one that belonged to another swarm, and make it current."""
    former = contexts.load(name) if name in contexts.names() else None
    if former is None or former.swarm not in ("", swarm):
        contexts.save(contexts.Context(name, (address(destination),), swarm=swarm))
        if former is not None:
            warn(f"the context {name} was that of swarm {former.swarm}, at {former.address}")
    contexts.use(name)
    for variable in ("FLOTA_HOST", "FLOTA_CONTEXT", "FLOTA_CREDENTIALS"):
        if os.environ.get(variable):
            warn(f"{variable} is set, and outranks the context {name}: unset it")


def name_in_use(session: Session) -> str:
    """Return the name of the session's context, or "" if it has none."""
    return session.target.context.name if session.target.context is not None else ""


def add_manager(name: str, destination: str) -> None:
    """Add a manager to an SSH context."""
    if name in contexts.names() and (machines := _machines(context := contexts.load(name))):
        _store(context, [*machines, destination])


def remove_manager(name: str, destination: str) -> None:
    """Remove a machine from an SSH context, unless it is the last one."""
    if name in contexts.names():
        context = contexts.load(name)
        if machines := [machine for machine in _machines(context) if machine != destination]:
            _store(context, machines)


def _machines(context: contexts.Context) -> list[str]:
    return machines_of(",".join(context.hosts)) if context.hosts[0].startswith(SSH) else []


def _store(context: contexts.Context, machines: list[str]) -> None:
    contexts.save(context._replace(hosts=tuple(map(address, dict.fromkeys(machines)))))
