"""The invariants that are checked after every transaction of a simulation.

1. A slot of a stop-first service has at most one container, also during a move.

2. Every container on a live node has a task in the store.

3. No task is placed on a node that violates its constraints, and a task is evicted if its node later does.

4. Tasks on a down node become unwanted.

5. CPU, memory, generic resources and host ports are never overcommitted, and `max_replicas` is never exceeded.

6. No address is assigned twice.

7. A replacement task receives traffic once its predecessor is gone.

The minimum number of running tasks depends on the scenario, and is checked in test_budget.py.
"""

from collections import Counter
from operator import is_
from typing import TYPE_CHECKING

from flota.specs.constraints import node_fits
from flota.specs.task_states import is_canary, is_terminal
from flota.v1.objects_pb2 import Node, Service, Task
from flota.v1.types_pb2 import NodeAvailability, NodeState, PortConfig, TaskState, UpdateConfig
from tests.simulation.orchestration.update_rules import UpdateRules

if TYPE_CHECKING:
    from tests.simulation.orchestration.world import World

_RUNNING = TaskState.TASK_STATE_RUNNING
# Seconds within which the leader must evict a task whose node violates its constraints.
_EVICTED_WITHIN = 3.0
# Seconds within which a task on a down node must become unwanted. This allows for a pending restart delay.
_GIVEN_UP_WITHIN = 8.0


class BrokenRule(AssertionError):
    """An invariant was violated."""


class Rules:
    """Checks a world's invariants, and records the peak container count of each stop-first service."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._update_rules = UpdateRules(world)
        self.max_running: Counter[str] = Counter()
        # Maps each current violation, as (task id, rule), to its start time.
        self._breaking: dict[tuple[str, str], float] = {}
        # By node id: the node and its tasks at the last check. A write replaces an object in the store.
        self._checked: dict[str, list[Node | Task]] = {}
        # By id: each service and task at the last check, with its addresses as (network id, address).
        self._addresses: dict[str, tuple[Service | Task, list[tuple[str, str]]]] = {}

    def check(self) -> None:
        """Check all invariants. Raises BrokenRule."""
        self._check_running()
        breaking = {task_id for task_id, _ in self._breaking}
        for node in self._world.store.nodes:
            tasks = [
                task
                for task in self._world.store.tasks.by("node", node.id)
                if TaskState.TASK_STATE_ASSIGNED <= task.status.state <= _RUNNING
            ]
            has_changed = self.check_resources(node, tasks)
            for task in tasks:
                if has_changed or task.on_trial or task.id in breaking:
                    self._check_place(node, task)
                    self._check_visitors(task)
        self._check_addresses()
        for what in self._update_rules.broken():
            raise self._broken(what)

    def check_resources(self, node: Node, tasks: list[Task]) -> bool:
        """Check the node's limits if the node or its tasks have changed. Return whether they have."""
        before, now = self._checked.get(node.id, ()), [node, *tasks]
        if len(before) == len(now) and all(map(is_, before, now, strict=True)):
            return False
        self._check_reservations(node, tasks)
        self._check_maximum(node, tasks)
        self._checked[node.id] = now
        return True

    def _broken(self, what: str) -> BrokenRule:
        return BrokenRule(f"at {self._world.clock.now():.3f}: {what}\n{self._world.snapshot()}")

    def _check_running(self) -> None:
        containers: Counter[tuple[str, int | str]] = Counter()
        for agent in self._world.agents.values():
            for task_id in agent.running if agent.alive else ():
                task = self._world.store.tasks.get(task_id)
                if task is None:
                    raise self._broken(f"{task_id} runs and was deleted")
                service = self._world.store.services.get(task.service_id)
                if service is None or _starts_first(service):
                    continue
                slot = task.service_id, task.slot or task.node_id
                containers[slot] += 1
                if containers[slot] > 1:
                    raise self._broken(f"two running in slot {slot[1]}")
        for service_id, running in Counter(service_id for service_id, _ in containers).items():
            self.max_running[service_id] = max(self.max_running[service_id], running)

    def _check_place(self, node: Node, task: Task) -> None:
        wanted = task.desired_state <= TaskState.TASK_STATE_COMPLETE
        fits = node_fits(task.spec.placement.constraints, node)
        if not fits and task.status.state == TaskState.TASK_STATE_ASSIGNED and _version(task) > _version(node):
            raise self._broken(f"task {task.id} was put where its constraints fail")
        takes_tasks = (
            node.spec.availability == NodeAvailability.NODE_AVAILABILITY_ACTIVE
            and node.status.state == NodeState.NODE_STATE_READY
        )
        # A task marked as evicted keeps running until it is moved.
        misplaced = wanted and takes_tasks and not fits and not task.evicted
        self._check_for_how_long(task, misplaced, "stays where its constraints fail", _EVICTED_WITHIN)
        lost = wanted and node.status.state == NodeState.NODE_STATE_DOWN
        self._check_for_how_long(task, lost, "is wanted on a node that is down", _GIVEN_UP_WITHIN)

    def _check_visitors(self, task: Task) -> None:
        in_slot = self._world.store.tasks.by("slot", (task.service_id, task.slot or task.node_id))
        beside = any(
            other.status.state == _RUNNING and not other.on_trial and other.desired_state <= _RUNNING
            for other in in_slot
        )
        runs = task.status.state == _RUNNING == task.desired_state
        is_alone = runs and not beside and not is_canary(task)
        self._check_for_how_long(task, is_alone and task.on_trial, "runs alone without visitors", 1.0)

    def _check_for_how_long(self, task: Task, breaking: bool, what: str, most: float) -> None:
        """Raise BrokenRule if the task has violated the rule `what` for more than `most` seconds under one leader."""
        if not breaking:
            self._breaking.pop((task.id, what), None)
            return
        now, leader_since = self._world.clock.now(), self._world.leader_since
        since = self._breaking.setdefault((task.id, what), now)
        if leader_since is not None and now - max(since, leader_since) > most:
            raise self._broken(f"task {task.id} {what}")

    def _check_reservations(self, node: Node, tasks: list[Task]) -> None:
        offered = node.description.resources
        cpu, memory = offered.nano_cpus, offered.memory_bytes
        generic = Counter({thing.kind: thing.count for thing in offered.generic})
        ports: Counter[tuple[int, int]] = Counter()
        for task in tasks:
            reserved = task.spec.resources.reservations
            cpu -= reserved.nano_cpus
            memory -= reserved.memory_bytes
            for resource in reserved.generic:
                generic[resource.kind] -= resource.count
            for port in task.endpoint.ports:
                if port.publish_mode == PortConfig.PUBLISH_MODE_HOST:
                    ports[port.protocol, port.published_port] += 1
        for what, left in (("CPUs", cpu), ("memory", memory), *generic.items()):
            if left < 0:
                raise self._broken(f"node {node.id} is overcommitted: {left} {what} are left")
        if any(count > 1 for count in ports.values()):
            raise self._broken(f"a host port is used twice on {node.id}")

    def _check_maximum(self, node: Node, tasks: list[Task]) -> None:
        wanted = Counter(task.service_id for task in tasks if task.desired_state <= TaskState.TASK_STATE_COMPLETE)
        for task in tasks:
            most = task.spec.placement.max_replicas
            if most and wanted[task.service_id] > most:
                raise self._broken(f"{wanted[task.service_id]} tasks of a service on {node.id}, {most} are allowed")

    def _check_addresses(self) -> None:
        seen: dict[tuple[str, str], str] = {}
        for owner in (*self._world.store.services, *self._world.store.tasks):
            id = owner.id
            checked, addresses = self._addresses.get(id, (None, []))
            if checked is not owner:
                addresses = _addresses_of(owner)
                self._addresses[id] = owner, addresses
            for address in addresses:
                if (other := seen.setdefault(address, id)) != id:
                    raise self._broken(f"{address[1]} belongs to {other} and {id}")


def _addresses_of(owner: Service | Task) -> list[tuple[str, str]]:
    if isinstance(owner, Service):
        return [(vip.network_id, vip.address) for vip in owner.endpoint.virtual_ips]
    attachments = () if is_terminal(owner) else owner.networks
    return [(attachment.network_id, address) for attachment in attachments for address in attachment.addresses]


def _starts_first(service: Service) -> bool:
    return UpdateConfig.ORDER_START_FIRST in (service.spec.update.order, service.spec.rollback.order)


def _version(thing: Node | Task) -> int:
    return thing.meta.version.index
