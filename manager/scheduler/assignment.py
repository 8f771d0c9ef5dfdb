"""Chooses the nodes for a batch of pending tasks: in the order of priority.py, and in groups for placement.py.

It accounts for its choices in the scheduler's `NodeSet`, and commits nothing.
"""

from dataclasses import replace

from flota.manager.clocks.clock import Clock
from flota.manager.eligibility.demand import Demand, bound_volumes, followed_volumes, reserves_resources
from flota.manager.eligibility.filters import first_refusal
from flota.manager.homes.placement import homes, maintenance
from flota.manager.scheduler.booting_nodes import BootingNodes
from flota.manager.scheduler.flapping import avoided_by, avoiding
from flota.manager.scheduler.node_snapshot import NodeSnapshot
from flota.manager.scheduler.placement import Group, Outcome
from flota.manager.scheduler.priority import Priorities
from flota.manager.scheduler.replacement_fit import predecessor, stops_first
from flota.manager.scheduler.slot_reservations import SlotReservations
from flota.manager.store import ReadTables
from flota.specs.nodes.node_names import node_name
from flota.specs.task_states import is_maintenance, is_one_off
from flota.specs.volumes.volume_moves import outlasts_drain
from flota.v1.objects_pb2 import Task
from flota.v1.reboots_pb2 import NodeReboot
from flota.v1.types_pb2 import Mount, NodeAvailability, TaskState

_WANTED = TaskState.TASK_STATE_RUNNING


class Assigner:
    """Decides for the scheduler's loop."""

    def __init__(
        self,
        view: NodeSnapshot,
        tables: ReadTables,
        kept: SlotReservations,
        priorities: Priorities,
        booting: BootingNodes,
        clock: Clock,
    ) -> None:
        self._view = view
        self._nodes = view.nodes
        self._placement = view.placement
        self._tables = tables
        self._kept = kept
        self._priorities = priorities
        self._booting = booting
        self._clock = clock
        # The tasks of the current decision that wait for their predecessor's place.
        self._waiting: list[Task] = []

    def decide(self, tasks: list[Task], now: float) -> Outcome:
        """Choose nodes for the tasks. A slot keeps the capacity that it had, and the rest goes by priority."""
        outcome = Outcome()
        replacements: dict[tuple[str, int], list[Task]] = {}
        others = []
        tasks = self._without_awaiting_maintenance(tasks, outcome)
        for task in self._without_awaiting_boot(tasks, now, outcome):
            if task.former_node_id and self._kept.of(task) is not None:
                replacements.setdefault((task.service_id, task.spec_version.index), []).append(task)
            else:
                others.append(task)
        for alike in replacements.values():
            with self._kept.opened_for(alike):
                self._place(self._place_awaited(alike, outcome), now, outcome)
        others = self._place_awaited(others, outcome)
        if any(map(reserves_resources, others)):
            self._place_by_priority(others, now, outcome)
        else:
            self._place(others, now, outcome)
        if outcome.placed and not all(self._waits_to_stay(task, now) for task in self._waiting):
            # A later task has taken capacity that a waiting one counted on, so that one must be tried again.
            self._nodes.room += 1
        self._waiting.clear()
        return outcome

    def _without_awaiting_maintenance(self, tasks: list[Task], outcome: Outcome) -> list[Task]:
        """Leave the tasks unplaced that would write beside a maintenance task, or the reverse. Return the rest."""
        rest = []
        for task in tasks:
            if why := maintenance.why_waits(task, self._tables):
                outcome.unplaced.append((task.id, why))
            else:
                rest.append(task)
        return rest

    def _without_awaiting_boot(self, tasks: list[Task], now: float, outcome: Outcome) -> list[Task]:
        """Leave the tasks unplaced that wait for their former nodes to boot. Return the rest."""
        expecting = self._booting.expecting(tasks, now)
        waiting = {task.id: task for task in expecting if not homes.follows_volumes(task, self._tables)}
        if not waiting:
            return tasks
        rest = [task for task in tasks if task.id not in waiting]
        served = {task.service_id for task in rest}
        for task in waiting.values():
            if task.service_id in served or self._booting.has_task(task.service_id):
                name = node_name(self._nodes.nodes[task.former_node_id].node)
                outcome.unplaced.append((task.id, f"waits for its former node {name} while other nodes boot"))
            else:
                rest.append(task)
            served.add(task.service_id)
        return rest

    def _place_awaited(self, tasks: list[Task], outcome: Outcome) -> list[Task]:
        """Place the tasks for which another task was stopped, before others take its capacity. Return the rest."""
        rest = []
        for task in tasks:
            is_awaited = task.room_after and task.status.state == TaskState.TASK_STATE_PENDING
            if not (is_awaited and self._place_on_former_node(task, outcome)):
                rest.append(task)
        return rest

    def _place_by_priority(self, tasks: list[Task], now: float, outcome: Outcome) -> None:
        global_tasks, first, spare = self._priorities.split(tasks)
        claims = Outcome()
        self._place(global_tasks, now, outcome)
        for task, node_ids in self._priorities.global_claims():
            demand = self._claim_of(task)
            eligible = self._placement.scorer(demand, now).candidates.nodes
            for node_id in filter(eligible.__contains__, node_ids):
                self._placement.place_on(f"claim {task.service_id} {node_id}", demand, node_id, claims)
        self._place(first, now, outcome)
        lost = {f"claim {task.id}": task for task in self._priorities.lost_claims()}
        kept = self._placement.place((Group(self._claim_of(task), [id]) for id, task in lost.items()), now).placed
        claims.placed += kept
        explained = len(outcome.unplaced)
        self._place(spare, now, outcome)
        if kept:
            note = f"capacity is kept for {lost[kept[0][0]].service_annotations.name}, whose node is unreachable"
            outcome.unplaced[explained:] = [(id, why and f"{why}; {note}") for id, why in outcome.unplaced[explained:]]
        for claim_id, *_ in claims.placed:
            self._nodes.release(claim_id, is_news=False)

    def _claim_of(self, task: Task) -> Demand:
        """A claim holds resources, but is no task of its service, so that no other service follows it."""
        volumes = followed_volumes(task) if task.slot else ()
        return replace(self.demand_of(task), service_id=f"{task.service_id}/claim", volumes=volumes)

    def _place(self, tasks: list[Task], now: float, outcome: Outcome) -> None:
        groups: dict[tuple[object, ...], Group] = {}
        for task in tasks:
            if task.status.state == TaskState.TASK_STATE_NEW:
                outcome.unplaced.append((task.id, ""))
            elif task.node_id:
                self._place_on_own_node(task, outcome)
            elif self._place_with_image_volumes(task, outcome):
                continue
            elif why := self._waits_to_stay(task, now):
                self._waiting.append(task)
                outcome.unplaced.append((task.id, why))
            else:
                key = (
                    task.id if is_one_off(task) else task.service_id or task.id,
                    task.spec_version.index,
                    bound_volumes(task),
                    self._avoided_by(task),
                    homes.bindings(task, self._tables),
                )
                if key not in groups:
                    groups[key] = Group(self.demand_of(task), [])
                self._join(groups[key], task)
        placed = self._placement.place(groups.values(), now)
        outcome.placed += placed.placed
        outcome.causes |= placed.causes
        outcome.records |= placed.records
        by_id = {task.id: task for task in tasks}
        for task_id, why in placed.unplaced:
            task = by_id[task_id]
            if not self._place_on_former_node(task, outcome) and not self._place_on_drained_home(task, outcome):
                outcome.unplaced.append((task_id, why))

    def _join(self, group: Group, task: Task) -> None:
        """Add the task to the group, with its ties to the node of the task that it replaces."""
        group.task_ids.append(task.id)
        node_id = task.former_node_id
        if not node_id or task.moves:
            return
        group.former[task.id] = node_id
        old = self._tables.tasks.get(task.replaces)
        if old is not None and old.spec.force_update != task.spec.force_update:
            group.afresh = True
        leaving = self._nodes.leaving.get(task.service_id, {}).get(node_id, 0)
        is_last = self._nodes.replicas(task.service_id, node_id) == leaving
        if is_last and self._view.affinities.has_followers(task.service_id, node_id):
            group.anchors.add(node_id)

    def _waits_to_stay(self, task: Task, now: float) -> str:
        """Return why a stop-first replacement waits, if only its predecessor keeps it off the best node."""
        old = predecessor(task, self._tables)
        if old is None or task.moves or not stops_first(task) or not self._nodes.holds(old.id):
            return ""
        group = Group(self.demand_of(task), [])
        info = self._nodes.nodes[old.node_id]
        if not info.ready or info.id in self._nodes.set_aside:
            return ""
        if first_refusal(group.demand, info, self._nodes) is None:
            return ""
        self._join(group, task)
        with self._nodes.without(old.id):
            has_files = task.inherited_volumes.node_id == info.id and not first_refusal(group.demand, info, self._nodes)
            stays = has_files or self._placement.best(group, now) is info
        return f"waits for task {old.id} to stop, to take its place on {node_name(info.node)}" if stays else ""

    def _place_with_image_volumes(self, task: Task, outcome: Outcome) -> bool:
        """Place a task on the node of the directories that it inherits, if it fits there. Return whether it did."""
        attempt, left = Outcome(), task.inherited_volumes
        if left.node_id and not task.moves and not left.starts_beside:
            demand = replace(self.demand_of(task), despite_pressure=bool(left.held))
            self._placement.place_on(task.id, demand, left.node_id, attempt)
        outcome.placed += attempt.placed
        return bool(attempt.placed)

    def _place_on_own_node(self, task: Task, outcome: Outcome) -> None:
        adds_nothing = task.former_node_id == task.node_id or task.HasField("job_iteration") or is_maintenance(task)
        has_reservation = self._has_reservation_on(task, task.node_id)
        demand = replace(self.demand_of(task), despite_pressure=adds_nothing, despite_reserve=has_reservation)
        self._placement.place_on(task.id, demand, task.node_id, outcome)

    def _has_reservation_on(self, task: Task, node_id: str) -> bool:
        """Whether the slot's reservation on the node covers all the memory that the task reserves."""
        kept = self._kept.of(task)
        return (
            kept is not None
            and kept.node_id == node_id
            and 0 < task.spec.resources.reservations.memory_bytes <= kept.memory
        )

    def _place_on_former_node(self, task: Task, outcome: Outcome) -> bool:
        """Place a task on its predecessor's node if it fits there, ignoring node pressure. Return whether it was
        placed.
        """
        # After a failover or a failed move, the task must run on its volume's new home node.
        forced = (one for one in homes.homes_of(task, self._tables) if one.HasField("promoted") or one.move.returning)
        info = self._nodes.nodes.get(next((home.node_id for home in forced), task.former_node_id))
        if info is None or task.moves:
            return False
        has_reservation = self._has_reservation_on(task, info.id)
        # A crashed task that fits on no other node need not wait for its node's reboot.
        is_active = info.node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE
        before_reboot = is_active and info.node.reboot.phase == NodeReboot.PHASE_MOVING
        if not (has_reservation or task.room_after or info.node.description.pressures or before_reboot):
            return False
        old = self._tables.tasks.get(task.room_after)
        demand = replace(
            self.demand_of(task),
            despite_drain=before_reboot,
            despite_pressure=True,
            despite_reserve=has_reservation,
            despite_default_maximum=old is not None and old.desired_state > _WANTED,
        )
        attempt = Outcome()
        self._placement.place_on(task.id, demand, info.id, attempt)
        outcome.placed += attempt.placed
        return bool(attempt.placed)

    def _place_on_drained_home(self, task: Task, outcome: Outcome) -> bool:
        """Place a task on its volume's drained home node, where it may run until the volume has moved."""
        home = next(filter(outlasts_drain, homes.homes_of(task, self._tables)), None)
        node = self._tables.nodes.get(home.node_id) if home is not None and not task.HasField("job_iteration") else None
        if node is None or node.spec.availability != NodeAvailability.NODE_AVAILABILITY_DRAIN:
            return False
        attempt = Outcome()
        demand = replace(
            self.demand_of(task), despite_drain=True, despite_reserve=self._has_reservation_on(task, node.id)
        )
        self._placement.place_on(task.id, demand, node.id, attempt)
        outcome.placed += attempt.placed
        return bool(attempt.placed)

    def demand_of(self, task: Task) -> Demand:
        """Return the task's requirements on a node."""
        demand = self._view.demand_of(task)
        if is_one_off(task) and any(mount.type == Mount.TYPE_VOLUME for mount in task.spec.container.mounts):
            # Ignore pressure: the command may be meant to free disk space, and another node would have different data.
            demand = replace(demand, despite_pressure=True)
        return avoiding(demand, self._avoided_by(task))

    def _avoided_by(self, task: Task) -> frozenset[str]:
        return avoided_by(task, self._nodes, self._tables, self._clock.now())
