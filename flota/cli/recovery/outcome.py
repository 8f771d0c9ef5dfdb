"""Waits until each service of a recovered swarm is running, has failed or is skipped."""

import time
from collections.abc import Mapping

from flota.client.compat.rollouts import watch_with_rollouts
from flota.client.session import Session
from flota.client.waiting import are_confirmed
from flota.client.watch import Selector, View
from flota.specs.constraints import node_fits
from flota.specs.node_names import node_name
from flota.specs.recovery import DRILL_HOLD
from flota.specs.rollout.updates import update_mark
from flota.specs.services.convergence import Convergence
from flota.specs.services.service_tasks import is_idle, is_job, is_scheduled
from flota.specs.services.stability import Stability, Stuck
from flota.specs.volumes.writers import is_only_writer
from flota.v1.objects_pb2 import Node, Service
from flota.v1.recovery_pb2 import LostVolume, Recovery
from flota.v1.store_pb2 import StoreAction
from flota.v1.types_pb2 import TaskState

_POLL_INTERVAL = 1.0


class Outcome:
    """Tracks whether each recovered service runs. After one service fails, the wait for the others continues."""

    def __init__(self, recovery: Recovery, stall_timeout: float | None) -> None:
        self.running: set[str] = set()
        # Failure reasons by service name.
        self.failed: dict[str, str] = {}
        self.skipped: dict[str, str] = {}
        self._recovery, self._stall_timeout = recovery, stall_timeout
        self._waits: dict[str, tuple[Convergence, Stability]] = {}

    async def wait(self, session: Session) -> None:
        """Wait until every service is running, has failed or is skipped."""
        selectors = [Selector(kind=kind) for kind in ("service", "task", "node")]
        while True:
            await watch_with_rollouts(session, selectors, (), self._is_decided, lambda: _POLL_INTERVAL)
            running = [wait for one, wait in self._waits.values() if one.service.spec.annotations.name in self.running]
            if await are_confirmed(session, running):
                return

    def _is_decided(self, view: View) -> bool:
        now = time.monotonic()
        for service in view.services.values():
            if service.id not in self._waits:
                convergence = Convergence(service, old_update=update_mark(service))
                self._waits[service.id] = convergence, Stability({service.id: convergence}, now, self._stall_timeout)
            convergence = self._waits[service.id][0]
            convergence.service, convergence.nodes = service, view.nodes
            convergence.stored = view.rollouts.get(service.id)
            if view.is_first:
                convergence.tasks.clear()
        for message in view.changes:
            if (wait := self._waits.get(message.object.task.service_id)) is not None:
                wait[0].observe_task(message.object.task, message.kind == StoreAction.KIND_REMOVE)
        # A service that was stable may fail while another one starts.
        self.running.clear()
        for service in view.services.values():
            if service.spec.annotations.name not in self.failed:
                self._judge(service, view.nodes, now)
        decided = self.running | self.failed.keys() | self.skipped.keys()
        return all(service.spec.annotations.name in decided for service in view.services.values())

    def _judge(self, service: Service, nodes: Mapping[str, Node], now: float) -> None:
        name, hold = service.spec.annotations.name, service.recovery_hold.reason
        constraints = service.spec.task.placement.constraints
        dependencies = [one.service for one in service.spec.depends_on if service.waits_for]
        if hold.startswith(DRILL_HOLD):
            self.skipped[name] = f"a drill does not start it, because {hold.partition(': ')[2]}"
        elif hold:
            self.failed[name] = f"it waits for {hold}"
        elif (
            is_idle(service)
            or is_scheduled(service)
            or (service.spec.HasField("replicated") and not service.spec.replicated.replicas)
        ):
            self.skipped[name] = ""
        elif any(other in self.failed for other in dependencies):
            self.failed[name] = f"it waits for {service.waits_for}"
        elif any(self.skipped.get(other) for other in dependencies):
            self.skipped[name] = f"it waits for {service.waits_for}"
        elif not any(node_fits(constraints, node) for node in nodes.values()):
            self.failed[name] = f"no node satisfies {', '.join(constraints)}: add --map LOST=NODE"
        else:
            convergence, stability = self._waits[service.id]
            try:
                is_stable = stability.check(now)
            except Stuck as stuck:
                self.failed[name] = stability.progress[service.id].failure or str(stuck)
                return
            if is_stable and (unused := self._unused_data(convergence, nodes)):
                self.failed[name] = unused
            elif is_stable:
                self.running.add(name)

    def _unused_data(self, convergence: Convergence, nodes: Mapping[str, Node]) -> str:
        """Detect a restored volume that no task uses.

        A volume with several writers does not pin tasks to its node, so all of them may have started on other nodes.
        """
        service = convergence.service
        busy = {one.node_id for one in convergence.tasks.values() if one.status.state == TaskState.TASK_STATE_RUNNING}
        for volume in self._recovery.volumes if busy and not is_job(service) else ():
            name, node = volume.volume.name, nodes.get(volume.node_id)
            if service.id not in volume.service_ids or volume.source == LostVolume.SOURCE_EMPTY or node is None:
                continue
            is_shared = any(
                mount.source == name and not is_only_writer(service.spec, mount)
                for mount in service.spec.task.container.mounts
            )
            if is_shared and node.id not in busy and any(one.name == name for one in node.description.volumes):
                return f"volume {name} is restored on {node_name(node)}, but no task runs there: add a constraint"
        return ""
