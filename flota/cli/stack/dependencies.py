"""Waits until the dependencies of a service have started, are healthy, or have completed."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING

import click

from flota.cli.progress import LiveDisplay, PlainDisplay
from flota.client.waiting import Display, Waiter
from flota.specs.convergence import Goal
from flota.v1.types_pb2 import Dependency

if TYPE_CHECKING:
    from flota.cli.session import Session

_GOALS = {
    Dependency.CONDITION_STARTED: (Goal.STARTED, "has started"),
    Dependency.CONDITION_HEALTHY: (Goal.HEALTHY, "is healthy"),
    Dependency.CONDITION_COMPLETED: (Goal.COMPLETED, "is complete"),
}


async def wait_until(
    session: Session, waiting: str, wanted: Mapping[str, Dependency], quiet: bool, standstill: float | None = None
) -> None:
    """Return when all services in `wanted` (by id) meet their conditions. Raises NotConverged."""
    from flota.v1.control_pb2 import GetServiceRequest

    services = [
        (await session.control.GetService(GetServiceRequest(service_id=service_id))).service for service_id in wanted
    ]
    conditions = ", ".join(f"{each.service} {_GOALS[each.condition][1]}" for each in wanted.values())
    if not quiet:
        click.echo(f"Waiting until {conditions}, for {waiting}")
    goals = {service_id: _GOALS[each.condition][0] for service_id, each in wanted.items()}
    display = Display() if quiet else LiveDisplay(True) if sys.stdout.isatty() else PlainDisplay(True)
    await Waiter(session, services, display, goals=goals, standstill=standstill).run()
