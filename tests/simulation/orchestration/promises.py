"""Checks the guarantees for unreachable nodes (docs/reference/failures.md) against what the machines really do.

1. A healthy program is stopped only at a user's request, or when a replacement is serving.

2. On the same machine, a replacement starts only after its predecessor has exited.

3. On another machine, it starts only after the node has been unreachable for `lost-after`. A job that is known to have
   succeeded never starts again.

4. Tasks are not replaced for several minutes after their daemon has announced a restart.

5. Traffic avoids an unreachable node within seconds, unless its daemon has announced a restart. A service's last
   replicas keep their traffic for 15 seconds.

6. No decision waits for an event that never arrives.

The exceptions are those that the manual lists under "Guarantees".

Methods named `check_…` run after every transaction, and `watch_…` twice a second. `started` and `stopped` are called
for every program. rules.py checks resources and addresses, and update_rules.py checks updates.
"""

import asyncio
import math
from collections import defaultdict
from random import Random
from typing import TYPE_CHECKING

from flota.manager.orchestrator.model.decisions import World
from flota.manager.orchestrator.service_decision import decide
from flota.manager.reports.availability import LEADER_FOUND_WITHIN
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_job, is_outdated, place_of
from flota.specs.task_states import is_canary, is_replica
from flota.v1.objects_pb2 import Service, Task
from flota.v1.types_pb2 import NodeAvailability, NodeState, TaskState, UpdateConfig
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.orchestration.update_rules import UpdateRules

if TYPE_CHECKING:
    from tests.simulation.orchestration.faulty_swarm import FaultySwarm
    from tests.simulation.orchestration.machines import Machine, Program

_RUNNING, _COMPLETE = TaskState.TASK_STATE_RUNNING, TaskState.TASK_STATE_COMPLETE
# Seconds: three heartbeats with jitter, plus propagation to the other nodes.
_AVOIDED_WITHIN = 4.0
# Seconds that a new or reconnected leader waits before traffic avoids unreachable nodes.
_GRACE = 7.0
# Seconds for which the last replicas on a DOWN node get traffic, plus propagation.
_LAST_REPLICA_FOR = 13.0
_ANNOUNCED_FOR = 240.0
_DECIDED_WITHIN = 3.0


class Promises:
    """Checks the guarantees. `check` and `watch` raise BrokenRule on a violation."""

    def __init__(self, world: FaultySwarm) -> None:
        self._world = world
        self.programs: list[Program] = []
        self._in_slot: defaultdict[tuple, list[Program]] = defaultdict(list)
        # Tasks that may be stopped.
        self._dispensable: set[str] = set()
        # A drain that begins while its node is not READY declares the node dead. `_given_up_at` has the time each node
        # was last seen in such a drain. `_confirms_death` tells whether a node's current drain is one.
        self._given_up_at: dict[str, float] = {}
        self._confirms_death: dict[str, bool] = {}
        # The ids and versions of the objects that the orchestrator needed to write at the last poll.
        self._due: set[tuple[str, int]] = set()
        self._decided_at = -math.inf
        self._update_rules = UpdateRules(world)
        self._broken: list[str] = []
        self._checks = [getattr(self, name) for name in dir(self) if name.startswith("check_")]
        self._watches = [getattr(self, name) for name in dir(self) if name.startswith("watch_")]

    def check(self) -> None:
        for check in self._checks:
            check()

    async def watch(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            for watch in self._watches:
                watch()
            if self._broken:
                raise BrokenRule(f"{self._broken[0]}\n{self._world.snapshot()}")

    def _break(self, what: str, task: Task) -> None:
        """Record a violation to be raised later. If raised here, the worker would treat it as a container failure."""
        name = f"{task.service_annotations.name}.{task.slot} {task.id[:5]}"
        self._broken.append(f"{what}: {name} at {self._world.clock.now() % 10_000:.2f}")

    # Programs.

    def started(self, program: Program) -> None:
        task = program.task
        service = self._world.store.services.get(task.service_id)
        others = self._in_slot[task.service_id, place_of(task), task.job_iteration.index]
        # A disconnected node restarts a crashed task locally, without knowing about its replacement.
        is_restart = any(other.task.id == task.id for other in others)
        for other in others if service is not None and not is_restart else ():
            if other.ended is None or other.succeeded:
                self._check_beside(service, program, other)
        others.append(program)
        self.programs.append(program)

    def _check_beside(self, service: Service, new: Program, old: Program) -> None:
        if _starts_first(service, new.task, old.task):
            return
        if old.machine is new.machine:
            what = "a job that succeeded runs again" if old.succeeded else "two programs of a slot on one machine"
            self._break(what, new.task)
        elif (
            _is_late_original(service, new, old)
            or self._given_up_at.get(old.machine.id, -math.inf) >= old.task.meta.created_at.seconds
        ):
            return
        elif old.machine.longest_idle_time(old.started) < lost_after(service) - 0.5:
            self._break("a replacement task starts before lost-after", new.task)
        elif _is_announced(old.machine) and old.machine.longest_idle_time(old.started) <= old.machine.silence:
            self._break("a task is replaced while its daemon restarts", new.task)

    def stopped(self, program: Program) -> None:
        if program.task.id not in self._dispensable and not _moves_with_volume(program):
            self._break("a healthy program is stopped, and nothing serves in its place", program.task)

    # After every transaction.

    def check_what_may_be_stopped(self) -> None:
        store = self._world.store
        for node in store.nodes:
            if node.spec.availability != NodeAvailability.NODE_AVAILABILITY_DRAIN:
                self._confirms_death.pop(node.id, None)
                continue
            if self._confirms_death.setdefault(node.id, node.status.state != NodeState.NODE_STATE_READY):
                self._given_up_at[node.id] = self._world.clock.now()
        for task in store.tasks:
            if task.desired_state <= _COMPLETE:
                self._dispensable.discard(task.id)
            elif task.status.state <= _RUNNING and self._is_dispensable(task):
                self._dispensable.add(task.id)

    def _is_dispensable(self, task: Task) -> bool:
        store = self._world.store
        service = store.services.get(task.service_id)
        if service is None or service.spec.stopped or service.HasField("asleep_since"):
            return True
        if service.spec.replicated.HasField("replicas") and not service.spec.replicated.replicas:
            return True
        if not is_replica(task):
            # A canary or a release command ends with its step of the update.
            return True
        if task.desired_state == TaskState.TASK_STATE_REMOVE and self._has_enough_other_slots(service, task):
            return True
        slot = store.tasks.by("slot", (task.service_id, place_of(task)))
        successors = [other for other in slot if other.desired_state <= _COMPLETE]
        if any(other.status.state == _RUNNING for other in successors):
            return True
        if is_job(service) and any(other.status.state == _COMPLETE for other in slot):
            return True
        node = store.nodes.get(task.node_id)
        if node is None or node.spec.availability == NodeAvailability.NODE_AVAILABILITY_DRAIN:
            return True
        if node.description.shutting_down or any(other.moves for other in successors):
            return True
        return bool(successors) and is_outdated(service, task, node)

    def _has_enough_other_slots(self, service: Service, task: Task) -> bool:
        tasks = self._world.store.tasks.by("service", service.id)
        kept = {other.slot for other in tasks if is_replica(other) and other.desired_state <= _COMPLETE}
        return task.slot not in kept and len(kept) >= replicas_of(service)

    def check_resources(self) -> None:
        rules = self._world.rules
        for node in self._world.store.nodes:
            tasks = self._world.store.tasks.by("node", node.id)
            tasks = [task for task in tasks if TaskState.TASK_STATE_ASSIGNED <= task.status.state <= _RUNNING]
            rules.check_resources(node, tasks)
        rules._check_addresses()

    def check_updates(self) -> None:
        self._broken += self._update_rules.broken()

    # Twice a second.

    def watch_decisions(self) -> None:
        """Check that the orchestrator misses no event: every pending write is committed within seconds."""
        world, now = self._world, self._world.clock.now()
        if world.leader_since is None or now - world.leader_since < _GRACE:
            self._due.clear()
            return
        if now < self._decided_at + _DECIDED_WITHIN:
            return
        self._decided_at = now
        view = World(world.store, now, Random(0), world.leader_since, found_by=world.leader_since + LEADER_FOUND_WITHIN)
        due = {
            (obj.id, obj.meta.version.index)
            for service in world.store.services
            for group in decide(service.id, view).groups
            for obj in group.update
        }
        for id, _ in due & self._due:
            self._broken.append(f"the orchestrator has not written {id[:5]} for {_DECIDED_WITHIN:g} s")
        self._due = due

    def watch_traffic(self) -> None:
        world = self._world
        now = world.clock.now()
        if world.leader_since is None or now - world.leader_since < _GRACE:
            return
        if now < world.patient_until:
            return
        informed = [one for one in world.machines if one.connected and one.receives and one.silence < 1.2]
        informed = [one for one in informed if not one.stalled and one.longest_idle_time(now - 1.5) < 2.0]
        recovers = any(end > now - _GRACE for one in world.machines for end, _ in one.gaps[-1:])
        for machine in world.machines:
            if machine.silence <= _AVOIDED_WITHIN:
                continue
            node = world.store.nodes.get(machine.id)
            is_unknown = node is not None and node.status.state == NodeState.NODE_STATE_UNKNOWN
            for task in world.store.tasks.by("node", machine.id):
                if not _is_announced(machine):
                    unreachable = machine.announced_at < machine.heard_at and not (recovers and is_unknown)
                    if unreachable and any(self._should_avoid(one, task, machine) for one in informed):
                        self._break("traffic goes to a silent node", task)
                elif _serves(task) and not is_canary(task) and any(task.id not in one.balanced for one in informed):
                    self._break("traffic avoids a node whose daemon restarts", task)

    def _should_avoid(self, sender: Machine, task: Task, machine: Machine) -> bool:
        """Whether `sender` wrongly sends traffic to a task of the silent `machine`."""
        if task.id not in sender.balanced:
            return False
        world = self._world
        status = world.store.nodes.get(machine.id).status
        if status.state != NodeState.NODE_STATE_DOWN:
            return True
        if world.clock.now() > max(status.since.seconds + 1, world.leader_since) + _LAST_REPLICA_FOR:
            return True
        up = {node.id for node in world.store.nodes if node.status.state != NodeState.NODE_STATE_DOWN}
        replicas = world.store.tasks.by("service", task.service_id)
        return any(other.id in sender.balanced and other.node_id in up and _serves(other) for other in replicas)


def lost_after(service: Service) -> float:
    """Return the service's lost-after time in seconds, as documented in the manual."""
    if service.spec.lost_after.never:
        return math.inf
    if service.spec.lost_after.HasField("duration"):
        return service.spec.lost_after.duration.ToNanoseconds() / 1e9
    versions = [spec for spec in (service.spec, service.previous_spec) if spec.ByteSize()]
    return 15.0 if is_job(service) or all(spec.replicated.replicas == 1 for spec in versions) else 3.0


def _starts_first(service: Service, new: Task, old: Task) -> bool:
    """Whether the two tasks overlap in a start-first update or move, and not because a node is unreachable."""
    is_planned = new.spec_version != old.spec_version or any(task.moves or task.on_trial for task in (new, old))
    return is_planned and UpdateConfig.ORDER_START_FIRST in (service.spec.update.order, service.spec.rollback.order)


def _is_late_original(service: Service, new: Program, old: Program) -> bool:
    """Whether `new` is an original that its unreachable node started late, after its replacement `old`."""
    made = new.task.meta.created_at.ToNanoseconds()
    is_older = made < old.task.meta.created_at.ToNanoseconds()
    return is_older and new.machine.longest_idle_time(made / 1e9) >= lost_after(service) - 0.5


def _moves_with_volume(program: Program) -> bool:
    task = program.machine.world.store.tasks.get(program.task.id) or program.task
    is_evicted = task.evicted.startswith("volume ")
    return is_evicted or any(one.by == "move" and one.text.startswith("volume ") for one in task.decisions)


def _is_announced(machine: Machine) -> bool:
    return machine.announced_at >= machine.heard_at and machine.silence < _ANNOUNCED_FOR


def _serves(task: Task) -> bool:
    return task.status.state == task.desired_state == _RUNNING and bool(task.networks) and not task.on_trial
