"""Reserves a slot's resources on its node from the end of one task until its replacement has a node.

Otherwise a pending task of another service would take the resources whenever a task crashes or is updated. The
reservation is the smaller of the ended task's and the replacement's. It is derived from the stored tasks, so a new
leader makes the same reservations. A slot reserves at most one task's resources.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace

from flota.manager.eligibility.demand import host_ports, reserves_resources
from flota.manager.eligibility.nodes import Held, NodeSet
from flota.manager.homes.placement import homes
from flota.manager.store import ReadTables
from flota.specs.constraints import constraints_hold
from flota.specs.sort_keys import slot_order
from flota.specs.task_states import is_replica, is_terminal
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import TaskState

type _SlotKey = tuple[str, int | str]


class SlotReservations:
    """Records slot reservations in a `NodeSet`. They use resources as tasks do, but do not count as tasks."""

    def __init__(self, nodes: NodeSet, tables: ReadTables) -> None:
        self._nodes = nodes
        self._tables = tables
        self._kept: dict[_SlotKey, Held] = {}

    def note(self, task: Task) -> None:
        """Update the slot's reservation after a task was changed or removed."""
        slot = _slot_of(task)
        if slot in self._kept or ((task.former_node_id or is_terminal(task)) and reserves_resources(task)):
            self._renew(slot, self._lift(slot))

    def of(self, task: Task) -> Held | None:
        """Return the reservation of the task's slot, if any."""
        return self._kept.get(_slot_of(task))

    @contextmanager
    def opened_for(self, tasks: Iterable[Task]) -> Iterator[None]:
        """Release these tasks' reservations within the block.

        Tasks that are still unplaced afterwards get them back.
        """
        by_slot = {_slot_of(task): task for task in tasks}
        lifted = {slot: self._lift(slot) for slot in by_slot}
        try:
            yield
        finally:
            for slot, before in lifted.items():
                self._renew(slot, before, is_placed=self._nodes.holds(by_slot[slot].id))

    def _lift(self, slot: _SlotKey) -> Held | None:
        if (before := self._kept.get(slot)) is not None:
            self._nodes.release(_holder(slot), is_news=False)
        return before

    def _renew(self, slot: _SlotKey, before: Held | None, *, is_placed: bool = False) -> None:
        room = None if is_placed else self._reservation_of(slot, before)
        if room is not None and self._nodes.keep(_holder(slot), room):
            self._kept[slot] = room
        else:
            self._kept.pop(slot, None)
        if before is not None and before != self._kept.get(slot):
            self._nodes.room += 1

    def _reservation_of(self, slot: _SlotKey, before: Held | None) -> Held | None:
        tasks = sorted(self._tables.tasks.by("slot", slot), key=slot_order, reverse=True)
        replacement = next((task for task in tasks if task.desired_state <= TaskState.TASK_STATE_RUNNING), None)
        if (
            replacement is None
            or not is_replica(replacement)
            or replacement.HasField("job_iteration")
            or self._nodes.holds(replacement.id)
        ):
            return None
        if is_terminal(replacement):
            # The orchestrator has not created the replacement task yet.
            return _held_by(replacement)
        node_id = replacement.former_node_id
        if replacement.status.state > TaskState.TASK_STATE_PENDING or not self._may_return(replacement):
            return None
        former = [task for task in tasks if task.node_id == node_id and task is not replacement]
        if any(self._nodes.holds(task.id) for task in former):
            return None
        # Prefer the existing reservation, since the ended task may have been pruned from the history.
        had = before or (_held_by(former[0]) if former else None)
        return _within(had, replacement) if had is not None and had.node_id == node_id else None

    def _may_return(self, replacement: Task) -> bool:
        node = self._tables.nodes.get(replacement.former_node_id)
        if node is None or replacement.moves or not constraints_hold(replacement, node):
            return False
        return all(node.id in home.node_ids for home in homes.bindings(replacement, self._tables) if home.node_ids)


def _slot_of(task: Task) -> _SlotKey:
    return task.service_id, task.slot or task.node_id


def _holder(slot: _SlotKey) -> str:
    return f"{slot[0]}/{slot[1]}"


def _held_by(task: Task) -> Held:
    return Held.of(task, active=False)


def _within(had: Held, replacement: Task) -> Held:
    """Return the part of the held resources that the replacement task needs."""
    asked = replacement.spec.resources.reservations
    kinds, ports = {resource.kind for resource in asked.generic}, set(host_ports(replacement))
    return replace(
        had,
        cpu=min(had.cpu, asked.nano_cpus),
        memory=min(had.memory, asked.memory_bytes),
        ports=tuple(port for port in had.ports if port in ports),
        generic=tuple(resource for resource in had.generic if resource.kind in kinds),
    )
