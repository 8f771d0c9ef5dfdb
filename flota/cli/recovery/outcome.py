"""Waits until each service of a recovered swarm runs, or is known not to."""

import time
from collections.abc import Iterable

from flota.client.session import Session
from flota.client.watch import Selector, View, watch_until
from flota.specs.constraints import node_fits
from flota.specs.recovery import DRILL_HOLD
from flota.specs.services.convergence import Convergence, update_mark
from flota.specs.services.service_tasks import is_idle, is_scheduled
from flota.specs.services.stability import Stability, Stuck
from flota.v1.objects_pb2 import Node, Service
from flota.v1.store_pb2 import StoreAction

_POLL_INTERVAL = 1.0


class Outcome:
    """The verdict on each service. One that fails does not end the wait for the others."""

    def __init__(self, standstill: float | None) -> None:
        self.running: set[str] = set()
        # By name: why the service does not run.
        self.failed: dict[str, str] = {}
        self.skipped: dict[str, str] = {}
        self._standstill = standstill
        self._waits: dict[str, tuple[Convergence, Stability]] = {}

    async def wait(self, session: Session) -> None:
        """Return when every service has a verdict."""
        selectors = [Selector(kind=kind) for kind in ("service", "task", "node")]
        await watch_until(session, selectors, self._is_decided, lambda: _POLL_INTERVAL)

    def _is_decided(self, view: View) -> bool:
        now = time.monotonic()
        for service in view.services.values():
            if service.id not in self._waits:
                convergence = Convergence(service, old_update=update_mark(service))
                self._waits[service.id] = convergence, Stability({service.id: convergence}, now, self._standstill)
            convergence = self._waits[service.id][0]
            convergence.service, convergence.nodes = service, view.nodes
            if view.is_first:
                convergence.tasks.clear()
        for message in view.changes:
            if (wait := self._waits.get(message.object.task.service_id)) is not None:
                wait[0].observe_task(message.object.task, message.kind == StoreAction.KIND_REMOVE)
        # A service that was stable may fail while another one starts.
        self.running.clear()
        for service in view.services.values():
            if service.spec.annotations.name not in self.failed:
                self._judge(service, view.nodes.values(), now)
        decided = self.running | self.failed.keys() | self.skipped.keys()
        return all(service.spec.annotations.name in decided for service in view.services.values())

    def _judge(self, service: Service, nodes: Iterable[Node], now: float) -> None:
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
        elif not any(node_fits(constraints, node) for node in nodes):
            self.failed[name] = f"no node satisfies {', '.join(constraints)}: add --map LOST=NODE"
        else:
            try:
                if self._waits[service.id][1].check(now):
                    self.running.add(name)
            except Stuck as stuck:
                self.failed[name] = str(stuck).removeprefix(f"service {name} does not converge: ")
