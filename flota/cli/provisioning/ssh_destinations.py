"""Where machines' SSH destinations are remembered: managers in the user's context, every node in a label."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence

from flota.cli.session import warn
from flota.client import contexts
from flota.client.addresses import SSH, machines_of
from flota.client.errors import Conflict
from flota.client.session import Session

# For `node rm --uninstall`.
DESTINATION_LABEL = "flota.ssh"


def address(destination: str) -> str:
    """As -H takes it."""
    return f"{SSH}{destination}"


def name_for(given: str, hostname: str, destinations: Sequence[str], is_begun: bool) -> str:
    """The name of the context for --init; that of an earlier run may be taken again. Raises InvalidInput, Conflict.

    `is_begun`: the first machine is a manager already. Otherwise further machines of the context may be another swarm.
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
    """Make the context if it is new, or was that of another swarm, and use it."""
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
    """The context that the session comes from; empty if from none."""
    return session.target.context.name if session.target.context is not None else ""


def add_manager(name: str, destination: str) -> None:
    """Add a manager to a context over SSH."""
    if name in contexts.names() and (machines := _machines(context := contexts.load(name))):
        _store(context, [*machines, destination])


def remove_manager(name: str, destination: str) -> None:
    """Take a machine out of a context over SSH, unless it is the last."""
    if name in contexts.names():
        context = contexts.load(name)
        if machines := [machine for machine in _machines(context) if machine != destination]:
            _store(context, machines)


def _machines(context: contexts.Context) -> list[str]:
    return machines_of(",".join(context.hosts)) if context.hosts[0].startswith(SSH) else []


def _store(context: contexts.Context, machines: list[str]) -> None:
    contexts.save(context._replace(hosts=tuple(map(address, dict.fromkeys(machines)))))
