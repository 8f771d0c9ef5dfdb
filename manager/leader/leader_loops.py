"""The list of all loops that a manager runs while it leads.

A loop keeps no state beyond the store's. After a restart or a leader change, it starts by reading the store.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random
from typing import Protocol

from flota.manager.alerts.loop import Deliveries, Notifications
from flota.manager.allocator.loop import Allocator
from flota.manager.ca.rotation import RootRotator
from flota.manager.clocks.clock import Clock
from flota.manager.control.servicer import Control
from flota.manager.controllers.acme.loop import CertificateLoop
from flota.manager.controllers.features import Features
from flota.manager.controllers.firewall_exemptions import ExemptionExpiry
from flota.manager.controllers.image_updates import FollowedImages
from flota.manager.controllers.prefetching import Prefetcher, prefetch_images
from flota.manager.controllers.reboots.loop import Reboots, call_node
from flota.manager.controllers.roles import RoleManager
from flota.manager.controllers.schedules.loop import Schedules
from flota.manager.controllers.stacks.loop import StackController
from flota.manager.controllers.unjoined_nodes import UnjoinedNodeReaper
from flota.manager.dispatcher import Dispatcher
from flota.manager.dispatcher.images.replicator import ImageReplicator
from flota.manager.homes.preflight.bind_sources import CheckTask
from flota.manager.nodecalls import NodeCalls
from flota.manager.nodecalls.registry import WorkerRegistry, keep_image
from flota.manager.operations import Operations
from flota.manager.operations.services.rollbacks import rollback_refusal
from flota.manager.orchestrator.inline_scheduling import InlineScheduler
from flota.manager.orchestrator.loop import Orchestrator
from flota.manager.orchestrator.moves.enforcer import ConstraintEnforcer
from flota.manager.orchestrator.moves.rebalance.loop import Rebalancer
from flota.manager.orchestrator.reaper import TaskReaper
from flota.manager.orchestrator.rollout.results import RolloutRecorder
from flota.manager.orchestrator.supervision.lost_nodes.orphans import Orphans
from flota.manager.problems.loop import Problems
from flota.manager.raft.node import RaftNode
from flota.manager.recovery.suspension import wait_to_raise_alarms, wait_while
from flota.manager.scheduler.loop import Scheduler
from flota.manager.store import Store
from flota.manager.volumes.backups.in_place import InPlaceRestores
from flota.manager.volumes.backups.jobs import BackupJobs
from flota.manager.volumes.backups.loop import BackupLoop, RestoreTestLoop
from flota.manager.volumes.backups.restore_tests import RestoreTests
from flota.manager.volumes.backups.search import BackupSearches
from flota.manager.volumes.tracking.bind_tracker import BindTracker
from flota.manager.volumes.tracking.home_tracker import Homes
from flota.specs.recovery import is_isolated, is_restoring
from flota.v1.local_pb2 import PrefetchImagesRequest, PrefetchImagesResponse


class LeaderLoop(Protocol):
    """One loop of the leader."""

    @property
    def name(self) -> str:
        """The loop's name in logs and problems."""
        ...

    async def run(self) -> None:
        """Runs until cancelled."""
        ...


@dataclass(frozen=True)
class LoopGroup:
    """Loops that are restarted together. `make` is called for each start."""

    name: str
    make: Callable[[], Sequence[LeaderLoop]]
    is_essential: bool = False
    # Awaited before each start.
    until_allowed: Callable[[], Awaitable[None]] | None = None


@dataclass(frozen=True)
class ManagerParts:
    """The parts of a manager process that loops need besides the store."""

    node_id: str
    raft: RaftNode
    # The feature level that a Raft member has announced, by its Raft id.
    level_of: Callable[[int], int]
    dispatcher: Dispatcher
    node_calls: NodeCalls
    control: Control
    backups: BackupJobs
    restore_tests: RestoreTests
    problems: Problems
    check_task: CheckTask
    # Other loops that also answer RPCs. They live as long as the process, and reset their state when `run` ends.
    servicers: Sequence[LeaderLoop]
    # Like `servicers`, for loops with effects outside the cluster.
    external_servicers: Sequence[LeaderLoop] = ()


def loop_groups(operations: Operations, parts: ManagerParts | None) -> list[LoopGroup]:
    """All loops of the leader. Without `parts`, as in a simulation, only those that need nothing but the store."""
    store, clock, rng = operations.store, operations.clock, operations.rng

    def scheduling() -> list[LeaderLoop]:
        allocator, scheduler = Allocator(store, clock), Scheduler(store, clock, rng)
        inline = InlineScheduler(allocator, scheduler)
        orchestrator = Orchestrator(store, clock, rng, inline, partial(rollback_refusal, operations))
        return [allocator, orchestrator, scheduler, *([parts.dispatcher] if parts else [])]

    def external(group: LoopGroup) -> LoopGroup:
        """Delay a loop that has external or scheduled effects until a disaster recovery has finished.

        In a recovery drill, the loop never runs.
        """
        return replace(group, until_allowed=partial(wait_while, store, is_isolated))

    def after_restore(group: LoopGroup) -> LoopGroup:
        """Delay a loop until a restore has finished. Services that wait for the restore would look failed to it."""
        return replace(group, until_allowed=partial(wait_while, store, is_restoring))

    groups = [
        LoopGroup("scheduling", scheduling, is_essential=True),
        _alone(lambda: ConstraintEnforcer(store, clock)),
        _alone(lambda: Orphans(store, clock)),
        _alone(lambda: Homes(store, clock)),
        _alone(lambda: BindTracker(store, clock, parts.check_task if parts else None)),
        _alone(lambda: TaskReaper(store, clock)),
        _alone(lambda: RolloutRecorder(store, clock)),
        external(_alone(lambda: Schedules(operations))),
        _alone(lambda: Rebalancer(store, clock, rng)),
    ]
    if parts is None:
        return groups
    raft, dispatcher, node_calls = parts.raft, parts.dispatcher, parts.node_calls
    return [
        *groups,
        _reused(node_calls),
        _reused(parts.control),
        _reused(parts.problems),
        *map(_reused, parts.servicers),
        *(external(_reused(loop)) for loop in parts.external_servicers),
        _alone(
            lambda: ImageReplicator(
                store,
                dispatcher.image_holders,
                partial(keep_image, node_calls),
                partial(WorkerRegistry, node_calls, credentials=dispatcher.credentials),
                dispatcher.credentials,
            )
        ),
        _alone(lambda: Prefetcher(store, clock, partial(prefetch_images, node_calls), dispatcher.credentials)),
        after_restore(_alone(lambda: StackController(operations))),
        external(_alone(lambda: FollowedImages(operations))),
        _alone(lambda: Features(store, lambda: raft.members, parts.level_of, parts.node_id)),
        _alone(lambda: ExemptionExpiry(store)),
        _alone(lambda: UnjoinedNodeReaper(store, raft, clock, lambda: raft.members)),
        external(_alone(lambda: BackupLoop(parts.backups))),
        external(_alone(lambda: RestoreTestLoop(parts.backups, parts.restore_tests))),
        _alone(lambda: InPlaceRestores(parts.backups, rng)),
        _alone(lambda: BackupSearches(store, clock, node_calls)),
        _alone(lambda: RootRotator(store)),
        replace(
            _alone(lambda: Notifications(store, clock, parts.problems)),
            until_allowed=partial(wait_to_raise_alarms, store),
        ),
        external(_alone(lambda: Deliveries(store, clock))),
        external(_alone(lambda: CertificateLoop(operations, parts.node_id))),
        external(
            _alone(lambda: Reboots(store, clock, rng, parts.control.reboot_facts, raft, partial(call_node, node_calls)))
        ),
        _alone(lambda: RoleManager(store, raft, parts.node_id, dispatcher.knows_managers)),
    ]


def leader_loops(store: Store, clock: Clock, rng: Random) -> list[LeaderLoop]:
    """New instances of the loops that need only the store, for simulations and benchmarks to run unsupervised.

    Their nodes have no images to pull, so each prefetch succeeds at once.
    """

    async def prefetch(node_id: str, request: PrefetchImagesRequest) -> PrefetchImagesResponse:
        return PrefetchImagesResponse()

    async def credentials(image: str) -> str:
        return ""

    loops = [loop for group in loop_groups(Operations(store, clock, rng), None) for loop in group.make()]
    return [*loops, Prefetcher(store, clock, prefetch, credentials)]


def _alone(make: Callable[[], LeaderLoop]) -> LoopGroup:
    """Return a group with a single loop, which is recreated for each restart."""
    unused = [make()]
    return LoopGroup(unused[0].name, lambda: [unused.pop() if unused else make()])


def _reused(loop: LeaderLoop) -> LoopGroup:
    return LoopGroup(loop.name, lambda: [loop])
