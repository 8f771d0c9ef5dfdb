"""Asks the scheduler where the tasks of held services would run, so that their volumes are restored there.

All held tasks are placed on a copy of the scheduler's view, the most constrained first. Nothing is stored.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from random import Random

from flota.manager.eligibility.demand import Binding, Demand
from flota.manager.eligibility.filters import explain, first_refusal
from flota.manager.eligibility.nodes import NodeInfo
from flota.manager.orchestrator.model.tasks import new_task
from flota.manager.scheduler.node_snapshot import NodeSnapshot, snapshot_of
from flota.manager.scheduler.placement import Group, Outcome, Placement
from flota.manager.store import ReadTables
from flota.specs.recovery import replacement_of
from flota.specs.services.replicas import replicas_of
from flota.specs.services.service_tasks import is_idle, is_job
from flota.specs.services.task_templates import expand
from flota.specs.volumes.claims import all_mounts
from flota.v1.objects_pb2 import Service, Task
from flota.v1.recovery_pb2 import LostVolume, Recovery
from flota.v1.types_pb2 import TaskState


@dataclass(eq=False)
class _Unit:
    """Tasks that share a node, with the volumes that tie them together."""

    volumes: list[LostVolume] = field(default_factory=list)
    demands: list[Demand] = field(default_factory=list)

    @property
    def fixed_node_id(self) -> str:
        """The node that already has one of the volumes."""
        return max((one.node_id if one.done else one.holder_id for one in self.volumes), default="")


async def place(volume: LostVolume, recovery: Recovery, tables: ReadTables) -> tuple[str, str]:
    """Return the id of the node for the volume's tasks, or else "" and the scheduler's reason."""
    trial = _Trial(await snapshot_of(tables), recovery)
    for service in sorted(tables.services, key=lambda one: one.id):
        if service.HasField("recovery_hold"):
            trial.add(service)
            await asyncio.sleep(0)
    wanted, ranks = trial.by_volume[volume.volume.name], {}
    for unit in dict.fromkeys([*trial.by_volume.values(), *trial.stateless]):
        ranks[unit] = trial.rank(unit)
        await asyncio.sleep(0)
    ordered = sorted(ranks, key=ranks.__getitem__)
    for unit in ordered[: ordered.index(wanted)]:
        trial.place(unit)
        await asyncio.sleep(0)
    return (node_id, "") if (node_id := trial.place(wanted)) else ("", trial.refusal(wanted))


class _Trial:
    def __init__(self, snapshot: NodeSnapshot, recovery: Recovery) -> None:
        self._snapshot, self._nodes, self._recovery = snapshot, snapshot.nodes, recovery
        self._rng, self._count = Random(0), 0
        self._placement = Placement(self._nodes, self._rng)
        local = (one for one in recovery.volumes if not one.per_node and one.source != LostVolume.SOURCE_SHARE)
        self.by_volume = {one.volume.name: _Unit([one]) for one in local}
        self.stateless: list[_Unit] = []

    def add(self, service: Service) -> None:
        """Add the tasks that the service will have."""
        if service.spec.HasField("global") or service.spec.HasField("global_job"):
            _, demand = self._task(service, 0)
            for node_id in self._nodes.nodes:
                self._placement.place_on(self._new_id(), demand, node_id, Outcome())
            return
        slots = service.recovery_hold.slots or range(1, max(replicas_of(service), 1) + 1)
        for slot in slots:
            task, demand = self._task(service, slot)
            names = (expand(mount.source, task, None) for mount in all_mounts(task))
            if not (units := list(dict.fromkeys(filter(None, map(self.by_volume.get, names))))):
                # Reserve capacity for a task without volumes only if exactly one node can run it.
                if len(self._able(_Unit(demands=[demand]))) == 1:
                    self.stateless.append(_Unit(demands=[demand] * len(slots)))
                return
            merged = _Unit([one for unit in units for one in unit.volumes], [demand])
            merged.demands += [one for unit in units for one in unit.demands]
            self.by_volume |= {one.volume.name: merged for one in merged.volumes}

    def _task(self, service: Service, slot: int) -> tuple[Task, Demand]:
        task = new_task(None, service, slot, "", TaskState.TASK_STATE_RUNNING, 0.0, self._rng)
        # Volume homes on lost nodes must not restrict the placement.
        demand = replace(self._snapshot.demand_without_homes(task), volumes=())
        if is_idle(service) or is_job(service) or (slot and not replicas_of(service)):
            demand = Demand(constraints=demand.constraints, platforms=demand.platforms)
        return task, demand

    def rank(self, unit: _Unit) -> tuple[int, ...]:
        """Return the sort key that places the most constrained units first."""
        follows = any(one.near for one in unit.demands)
        size = -sum(one.memory for one in unit.demands), -sum(one.cpu for one in unit.demands)
        able = self._able(unit)
        is_replaced = any(replacement_of(one, self._recovery) in able for one in unit.volumes)
        return not unit.fixed_node_id, follows, len(able) > 1, not is_replaced, len(able), *size

    def place(self, unit: _Unit) -> str:
        """Reserve capacity for the unit, if possible on its lost node's replacement. Return the node's id, or ""."""
        able = [unit.fixed_node_id] if unit.fixed_node_id in self._nodes.nodes else self._able(unit)
        able = [id for one in unit.volumes if (id := replacement_of(one, self._recovery)) in able] or able
        if not able:
            return ""
        first = replace(next(self._demands(unit)), homes=(Binding("", tuple(able), ()),))
        for task_id, info, *_ in self._placement.place([Group(first, [self._new_id()])], 0.0).placed:
            self._nodes.release(task_id)
            able = [info.id]
        for demand in self._demands(unit):
            self._placement.place_on(self._new_id(), demand, able[0], Outcome())
        return able[0]

    def refusal(self, unit: _Unit) -> str:
        """Why no node can take the unit."""
        for demand in self._demands(unit):
            if not self._able(_Unit(demands=[demand])):
                return explain(demand, self._nodes.nodes.values(), self._nodes)
        return "no suitable node for all of them together"

    def _able(self, unit: _Unit) -> list[str]:
        return sorted(info.id for info in self._nodes.nodes.values() if self._fits(unit, info))

    def _fits(self, unit: _Unit, info: NodeInfo) -> bool:
        assumed = []
        try:
            for demand in self._demands(unit):
                if first_refusal(demand, info, self._nodes) is not None:
                    return False
                assumed.append(self._new_id())
                self._nodes.assume(assumed[-1], info, demand)
            return True
        finally:
            for task_id in assumed:
                self._nodes.release(task_id)

    def _demands(self, unit: _Unit) -> Iterator[Demand]:
        """The unit's demands, without affinities to services that have no node yet."""
        for demand in unit.demands or [Demand()]:
            yield replace(demand, near=tuple(id for id in demand.near if self._nodes.by_service.get(id)))

    def _new_id(self) -> str:
        self._count += 1
        return f"recovered {self._count}"
