"""A world whose services are changed by the real operations, and whose reverse proxy reports simulated requests."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable

from flota.cli.service.flags import changed_spec
from flota.manager.controllers.load import LoadController
from flota.manager.operations import Operations
from flota.manager.operations.services import services
from flota.rpc.auth.callers import Caller
from flota.specs.task_states import is_canary, is_release, is_replica
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.load_pb2 import ReportLoadRequest
from flota.v1.objects_pb2 import Service
from tests.simulation.orchestration.faulty_swarm import FaultySwarm

RELEASE_SECONDS = 20.0


class Releases:
    """One service, `web`, that receives `rate` requests a second. Its error rate depends on the image name."""

    def __init__(self, world: FaultySwarm) -> None:
        self.world, self.id = world, ""
        self.rate, self.cpus = 100.0, 0.0
        # The node whose reverse proxy receives all requests.
        self.door = "door"
        self.errors = {"app:bad": 0.2}
        self.latency = {"app:slow": 0.3}
        self._operations = Operations(world.store, world.clock, world.rng)
        self._start_controller()
        world.crashing = lambda task: RELEASE_SECONDS if is_release(task) else _crash_after(task)
        world.spawn(self._report())

    async def create(self, replicas: int | None = 3, **flags) -> None:
        spec = self.world.spec("web", replicas)
        spec.ClearField("endpoint")
        spec.routes.add(host="web.test")
        spec = changed_spec(spec, flags, {})
        self.id = (await self.do(services.create_service, spec)).id

    async def update(self, **flags) -> None:
        await self.do(services.update_service, self.id, changed_spec(self.service.spec, flags, {}))

    async def do(self, operation: Callable, *arguments) -> Service:
        with self._operations.begin(Caller(Kind.CALLER_LOCAL)) as op:
            return await op.commit(lambda tx: operation(tx, op, *arguments))

    def change_leader(self) -> None:
        self.world.stop_leader()
        self._running.cancel()
        self.world.start_leader()
        self._start_controller()

    @property
    def service(self) -> Service:
        return self.world.store.services.get(self.id)

    def replicas(self) -> Counter:
        """Running programs, by image."""
        return Counter(one.task.spec.container.image for one in self.world.programs(self.id) if is_replica(one.task))

    def canaries(self) -> list:
        return [one for one in self.world.programs(self.id) if is_canary(one.task)]

    def releases(self) -> list:
        """Return all release command programs that have ever run."""
        return [one for one in self.world.runs(self.id) if is_release(one.task)]

    def _start_controller(self) -> None:
        self._controller = LoadController(self.world.store, self.world.clock)
        self._running = self.world.spawn(self._controller.run())

    async def _report(self) -> None:
        before = self.door
        while True:
            await asyncio.sleep(2)
            if self.id:
                self._controller.take(before, ReportLoadRequest(seconds=2))
                self._controller.take(before := self.door, self._requests())
                for one in self.world.programs(self.id):
                    cpus = {one.task.id: self.cpus / max(1, self.replicas().total())}
                    self._controller.take(one.machine.id, ReportLoadRequest(seconds=2, cpus=cpus))

    def _requests(self) -> ReportLoadRequest:
        report, total = ReportLoadRequest(seconds=2), round(2 * self.rate)
        one = report.requests.add(service_id=self.id, arrived=total)
        image = self.service.spec.task.container.image
        new = one.canary.requests = total * self.service.gate.percent // 100 if self.canaries() else 0
        one.canary.errors = round(new * self.errors.get(image, 0.0))
        one.canary.latencies[int(8 * math.log2(1000 * self.latency.get(image, 0.01)))] = new
        one.baseline.requests = one.baseline.latencies[int(8 * math.log2(10))] = total - new
        return report


def _crash_after(task) -> float | None:
    return 1.0 if task.spec.container.image == "app:crashes" else None
