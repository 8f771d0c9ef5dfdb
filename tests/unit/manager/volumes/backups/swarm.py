"""A leader that runs backups on virtual time, with fake nodes."""

import asyncio
import copy
from collections.abc import Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from flota.base.background import cancel
from flota.integrations.restic.upkeep import CHECK_FAILED
from flota.manager.operations import Operations
from flota.manager.volumes.backups.calls import BackupCalls
from flota.manager.volumes.backups.in_place import InPlaceRestores
from flota.manager.volumes.backups.jobs import BackupJobs
from flota.manager.volumes.backups.loop import BackupLoop, RestoreTestLoop
from flota.manager.volumes.backups.restore_tests import RestoreTests
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.simulation.virtual_time import VirtualClock, run
from flota.specs.access.ownership import STACK
from flota.specs.syntax.mounts import parse_mount
from flota.specs.volumes.backup_syntax import parse_backup
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.backups_pb2 import (
    BackUpRequest,
    BackUpResponse,
    ListBackupsResponse,
    RunTestMessage,
    RunTestRequest,
    SetBackupTargetRequest,
)
from flota.v1.control_pb2 import CreateSecretRequest, CreateServiceRequest
from flota.v1.specs_pb2 import SecretSpec, ServiceSpec
from flota.v1.users_pb2 import User, UserRole
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.problems.support import found

HOUR = 3600


class BackupSwarm(ControlPlane):
    """A cluster with the backup target `nas`. It also fakes the nodes' responses."""

    def __init__(self) -> None:
        super().__init__(clock=VirtualClock())
        self.asked: list[tuple[float, str, Any]] = []
        self.answers, self.takes = True, 1.0
        self.size, self.is_damaged = 1 << 30, False
        self.jobs = BackupJobs(self.store, self.clock, self, "", None)
        self.calls = BackupCalls(self.jobs, Operations(self.store, self.clock, self.random))

    async def prepare(self) -> None:
        set_caller(Caller(Kind.CALLER_LOCAL))
        await self.begin()
        secret = SecretSpec(data=b"x", annotations={"name": "password", "labels": {STACK: "shop"}})
        await self.control.CreateSecret(CreateSecretRequest(spec=secret), None)
        target = {"name": "nas", "url": "/mnt", "password_secret": "password"}
        await self.calls.SetBackupTarget(SetBackupTargetRequest(target=target), None)
        await asyncio.sleep(-self.clock.now() % HOUR + 1)

    async def ask(self, node_id: str, method: str, request: Any, kind: Any) -> BackUpResponse:
        self.asked.append((self.clock.now(), node_id, request))
        if not self.answers:
            raise Unavailable("node w1 is down")
        await asyncio.sleep(self.takes)
        return self._outcome(request)

    def _outcome(self, request) -> BackUpResponse:
        return BackUpResponse(
            snapshot={"id": str(len(self.asked)), "size_bytes": self.size, "scheduled": bool(request.scheduled_by)},
            repository_id=f"id of {request.repository.volume}",
            error=CHECK_FAILED if self.is_damaged and request.check else "",
            check_failed=self.is_damaged and request.check,
            fully_checked=request.full_check and not self.is_damaged,
            others={other.repository.volume: self._outcome(other) for other in request.others},
        )

    async def back_up(self, volume="data", **request) -> BackUpResponse:
        return await self.calls.BackUp(BackUpRequest(location={"volume": volume}, **request), None)

    async def problems(self) -> list[str]:
        """The problems of the volumes' backups."""
        listed = await found(self.store, self.clock.now())
        return [one.code for one in listed if one.topic == "backup" and one.kind != "swarm"]

    async def holder(self, hostname: str, *volumes: str) -> None:
        await self.add_node(hostname)
        node = copy.deepcopy(self.node(hostname))
        for name in volumes:
            node.description.volumes.add(name=name)
        await self.put(node)

    async def create(self, source="data", plan="to=nas,schedule=@hourly", replicas=1, stack="shop", secret="") -> None:
        spec = ServiceSpec(annotations={"name": f"{stack}_db", "labels": {STACK: stack}}, backups=[parse_backup(plan)])
        spec.replicated.replicas, spec.task.container.image = replicas, "db"
        spec.task.container.mounts.append(parse_mount(f"source={source},target=/data"))
        if secret:
            spec.task.container.secrets.add(secret_name=secret)
        await self.control.CreateService(CreateServiceRequest(spec=spec), None)

    async def become_operator(self, stack: str) -> None:
        cluster, role = copy.deepcopy(self.store.cluster), UserRole.USER_ROLE_OPERATOR
        cluster.users["ann"].CopyFrom(User(name="ann", role=role, serial="1", stacks=[stack]))
        await self.put(cluster)
        set_caller(Caller(Kind.CALLER_USER, user="ann", serial="1", user_role=role, stacks=frozenset([stack])))

    @asynccontextmanager
    async def leading(self):
        task = asyncio.create_task(BackupLoop(self.jobs).run())
        yield
        assert not task.done()
        await cancel(task)

    @property
    def status(self):
        [status] = self.store.backup_statuses
        return status


def in_virtual_time(test: Callable[[BackupSwarm], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        swarm = BackupSwarm()
        await swarm.prepare()
        await test(swarm)

    return lambda: run(main())


class Restores:
    """Fakes the nodes for restore tests and in-place restores."""

    def __init__(self, swarm: BackupSwarm) -> None:
        self.swarm, swarm.jobs.nodes = swarm, self
        self.tests, self.swaps, self.full = [], 0, set()
        self.snapshots = [{"id": id, "labels": {STACK: "shop"}} for id in ("older", "newest")]
        self.unreadable = []
        self.last, self.swap_error = RunTestMessage(outcome={"duration": {"seconds": 7}}), None

    async def ask(self, node_id, method, request, kind):
        if method.endswith("ListSnapshots"):
            return ListBackupsResponse(snapshots=self.snapshots, unreadable=self.unreadable)
        if method.endswith("SwapVolumes"):
            self.swaps += 1
            if self.swap_error is not None:
                raise self.swap_error
        return await self.swarm.ask(node_id, method, request, kind) if method.endswith("SaveVolume") else None

    async def call(self, node_id, method, requests):
        hostname = self.swarm.store.nodes.get(node_id).description.hostname
        if hostname in self.full:
            raise FailedPrecondition("too little room")
        self.tests.append((hostname, RunTestRequest.FromString(await anext(requests))))
        yield RunTestMessage().SerializeToString()
        await asyncio.sleep(600)
        yield self.last.SerializeToString()

    @asynccontextmanager
    async def leading(self):
        jobs = self.swarm.jobs
        loops = BackupLoop(jobs), RestoreTestLoop(jobs, RestoreTests(jobs)), InPlaceRestores(jobs, self.swarm.random)
        tasks = [asyncio.create_task(loop.run()) for loop in loops]
        yield
        assert not any(task.done() for task in tasks)
        await cancel(*tasks)
