"""Everything the leader's manager runs over the store: orchestrators, allocator, scheduler, and those that tidy up.

The assembly starts each loop as a task of one TaskGroup when this manager becomes leader and cancels them all when it
no longer is. A loop holds nothing that the store does not: a new leader's loops begin by reading everything.
"""

from random import Random
from typing import Protocol

from flota.manager.allocator.loop import Allocator
from flota.manager.clock import Clock
from flota.manager.controllers.schedules.loop import Schedules
from flota.manager.operations import Operations
from flota.manager.operations.rollbacks import rollback_refusal
from flota.manager.orchestrator.enforcer import ConstraintEnforcer
from flota.manager.orchestrator.equipment import Equipment
from flota.manager.orchestrator.loop import Orchestrator
from flota.manager.orchestrator.lost_nodes.orphans import Orphans
from flota.manager.orchestrator.reaper import TaskReaper
from flota.manager.orchestrator.rebalance.loop import Rebalancer
from flota.manager.scheduler.loop import Scheduler
from flota.manager.store import Store
from flota.manager.volumes.home_tracker import Homes


class LeaderLoop(Protocol):
    """One loop of the leader."""

    @property
    def name(self) -> str:
        """For logs."""
        ...

    async def run(self) -> None:
        """Runs until cancelled."""
        ...


def leader_loops(store: Store, clock: Clock, rng: Random) -> list[LeaderLoop]:
    """Make the loops afresh; call it every time leadership is won. `rng` breaks ties and makes ids."""
    allocator, scheduler = Allocator(store, clock), Scheduler(store, clock, rng)
    return [
        allocator,
        Orchestrator(
            store, clock, rng, Equipment(allocator, scheduler), lambda one: rollback_refusal(store.trial(), one)
        ),
        scheduler,
        ConstraintEnforcer(store, clock),
        Orphans(store, clock),
        Homes(store, clock),
        TaskReaper(store, clock),
        Schedules(Operations(store, clock, rng)),
        Rebalancer(store, clock, rng),
    ]
