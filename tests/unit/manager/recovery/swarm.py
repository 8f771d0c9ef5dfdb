"""A leader that recovers a swarm on virtual time, with fake nodes."""

import asyncio
import copy
from contextlib import asynccontextmanager

from google.protobuf.empty_pb2 import Empty

from flota.admin.recovery.backup_selection import choose_sources
from flota.admin.recovery.catalog import Catalog
from flota.admin.recovery.inventory import State, lost_volumes
from flota.base.background import cancel
from flota.manager.leader.leader_loops import leader_loops
from flota.manager.operations import Operations
from flota.manager.recovery.calls import RecoveryCalls
from flota.manager.recovery.state import prepare_state
from flota.manager.store import LocalProposer
from flota.manager.volumes.backups.calls import BackupCalls
from flota.manager.volumes.backups.jobs import BackupJobs
from flota.rpc.auth.callers import Caller, set_caller
from flota.rpc.errors import Unavailable
from flota.simulation.virtual_time import VirtualClock, run
from flota.specs.syntax.mounts import parse_mount
from flota.v1.auth_pb2 import Caller as Kind
from flota.v1.backups_pb2 import (
    BackupSnapshot,
    ListBackupsResponse,
    PlanRecoveryRequest,
    RecoverVolumeRequest,
    SetBackupTargetRequest,
    StartRecoveredServicesRequest,
)
from flota.v1.control_pb2 import CreateSecretRequest, CreateServiceRequest
from flota.v1.recovery_pb2 import Recovery
from flota.v1.specs_pb2 import SecretSpec, ServiceSpec
from flota.v1.types_pb2 import TaskState
from tests.unit.manager.control.cluster import ControlPlane
from tests.unit.manager.problems.support import found

SNAPSHOT = BackupSnapshot(id="abc", size_bytes=1, node="w1")


class RecoverySwarm(ControlPlane):
    """A cluster with the backup target `nas`. It also fakes the nodes' responses."""

    def __init__(self):
        super().__init__(clock=VirtualClock())
        self.operations = Operations(self.store, self.clock, self.random)
        self.backups = BackupCalls(BackupJobs(self.store, self.clock, self, "", None), self.operations)
        self.calls = RecoveryCalls(self.operations, self.backups, self)
        self.restores, self.loses_answer = 0, False

    async def prepare(self):
        set_caller(Caller(Kind.CALLER_LOCAL))
        await self.begin()
        secret = SecretSpec(data=b"x", annotations={"name": "password"})
        await self.control.CreateSecret(CreateSecretRequest(spec=secret), None)
        target = {"name": "nas", "url": "/mnt", "password_secret": "password"}
        await self.backups.SetBackupTarget(SetBackupTargetRequest(target=target), None)

    async def ask(self, node_id, method, request, kind):
        if method.endswith("ListSnapshots"):
            return ListBackupsResponse(snapshots=[SNAPSHOT])
        if method.endswith("RemoveVolume"):
            assert request.name in [one.removing for one in self.store.cluster.recovery.volumes]
            node = copy.deepcopy(self.store.nodes.get(node_id))
            node.description.ClearField("volumes")
            return await self.put(node)
        self.restores += method.endswith("RestoreSnapshot")
        await self.give(self.store.nodes.get(node_id).description.hostname, request.name)
        if self.loses_answer:
            raise Unavailable("the call was interrupted")
        return Empty()

    async def give(self, hostname, *volumes):
        node = copy.deepcopy(self.node(hostname))
        for name in volumes:
            node.description.volumes.add(name=name)
        await self.put(node)

    async def create(self, name, *mounts, constraints=(), **fields):
        spec = ServiceSpec(annotations={"name": name}, **fields or {"replicated": {"replicas": 1}})
        spec.task.container.image = "db"
        spec.task.placement.constraints.extend(constraints)
        spec.task.container.mounts.extend(parse_mount(f"target=/{n},{one}") for n, one in enumerate(mounts))
        await self.control.CreateService(CreateServiceRequest(spec=spec), None)

    async def lose(self, backed_up=(), drill=False, snapshot=SNAPSHOT):
        """Simulate total loss: replace the state with a recovery's initial state, and add the new nodes n1 and n2."""
        data, catalog = b"".join(self.store.snapshot()()), Catalog()
        state = State.parse(data)
        recovery = Recovery(backup_id="1", target="nas", drill=drill, nodes=state.lost_nodes(), began_at={})
        recovery.volumes.extend(lost_volumes(state, dict.fromkeys(backed_up, False)))
        for name in backed_up:
            catalog.add("nas", name, [snapshot], "")
        choose_sources(recovery, catalog, {})
        self.store.restore([prepare_state(data, recovery, self.clock.now())], self.store.index)
        LocalProposer(self.store)
        for name in ("n1", "n2"):
            await self.add_node(name)

    async def replace(self, **hostnames):
        ids = {one.hostname: one.id for one in self.store.cluster.recovery.nodes}
        replacements = {ids[lost]: self.node(new).id for lost, new in hostnames.items()}
        await self.calls.PlanRecovery(PlanRecoveryRequest(replacements=replacements), None)

    async def restore(self, index):
        await self.calls.RecoverVolume(RecoverVolumeRequest(index=index), None)

    async def start(self, **request):
        await self.calls.StartRecoveredServices(StartRecoveredServicesRequest(**request), None)
        await asyncio.sleep(5)

    def places(self, service):
        """Return the slot and node hostname of each unfinished task."""
        tasks = self.store.tasks.by("service", self.service(service).id)
        names = {node.id: node.description.hostname for node in self.store.nodes}
        wanted = (one for one in tasks if one.status.state <= TaskState.TASK_STATE_RUNNING)
        return sorted((one.slot, names.get(one.node_id, "")) for one in wanted)

    async def is_unfinished(self):
        return "recovery-unfinished" in [one.code for one in await found(self.store, self.clock.now())]

    @asynccontextmanager
    async def leading(self):
        tasks = [asyncio.create_task(loop.run()) for loop in leader_loops(self.store, self.clock, self.random)]
        await asyncio.sleep(5)
        yield
        assert not any(task.done() for task in tasks)
        await cancel(*tasks)


def in_virtual_time(test):
    async def main():
        swarm = RecoverySwarm()
        await swarm.prepare()
        await swarm.add_node("w1")
        await test(swarm)

    return lambda: run(main())
