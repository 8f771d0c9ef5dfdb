"""A swarm whose volumes can move."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager, suppress

from flota.manager.store import StoreError
from flota.manager.volumes.handover.groups import group_of
from flota.manager.volumes.moves import writes
from flota.manager.volumes.moves.loop import Moves
from flota.manager.volumes.moves.nodes import images_of
from flota.rpc.errors import FailedPrecondition, FlotaError, NotFound, Unavailable
from flota.v1.objects_pb2 import VolumeMove
from flota.v1.types_pb2 import Mount, NodeAvailability, Volume
from flota.v1.volume_transfers_pb2 import CheckTaskResponse, MeasureVolumesResponse, PassProgress
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.orchestration.world import Faults

ACTIVE = NodeAvailability.NODE_AVAILABILITY_ACTIVE


class Disks:
    """Fakes the nodes' part of volume moves.

    A directory is modelled as the set of task runs whose writes it contains.
    """

    def __init__(self, world: FaultySwarm) -> None:
        self.world = world
        self.volumes, self.copies = defaultdict(set), {}
        self.first_pass, self.free, self.fails = 5.0, 1 << 40, lambda call: False
        self.faults: list[str] = []
        self.users: list[str] = []
        self.without_paths: set[str] = set()
        self.without_images: set[str] = set()
        started, start_leader = world.promises.started, world.start_leader

        def start(program) -> None:
            self.check(program)
            started(program)

        def lead() -> None:
            start_leader()
            self.start_moves()

        world.promises.started, world.start_leader = start, lead
        self.start_moves()

    def start_moves(self) -> None:
        self.moves = Moves(self.world.store, self.world.clock, self, self.world.rng)
        self.world._loops.append(self.world._group.create_task(self.moves.run()))

    def writers(self, name: str) -> list:
        return [one for one in self.world.promises.programs if name in self.names(one, writable=True)]

    def names(self, program, writable: bool = False) -> list[str]:
        mounts = [one for one in program.task.spec.container.mounts if not (writable and one.read_only)]
        volumes = (one for one in mounts if one.type == Mount.TYPE_VOLUME)
        return [one.source.replace("{{.Task.Slot}}", str(program.task.slot)) for one in volumes]

    def check(self, program) -> None:
        for name in self.names(program):
            has = self.volumes[program.machine.id, name]
            if "cache" not in name and not has >= set(map(id, self.writers(name))):
                self.faults.append(f"{name}: an older state")
            if name in self.names(program, writable=True):
                has.add(id(program))
            self.world.spawn(self.report(program.machine.id, name))

    async def report(self, node_id: str, name: str) -> None:
        await asyncio.sleep(0.05)
        while all(one.name != name for one in self.world.store.nodes.get(node_id).description.volumes):
            with suppress(StoreError, FlotaError):
                await self.world.change_node(node_id, lambda node: node.description.volumes.append(Volume(name=name)))

    async def call(self, what: str, *node_ids: str, seconds: float = 0.02) -> None:
        await asyncio.sleep(seconds)
        for machine in self.world.machines:
            if machine.id in node_ids and not (machine.sends and machine.receives and machine.has_daemon):
                raise Unavailable("a node cannot be reached")
        if self.fails(what):
            raise Unavailable(f"{what} failed")

    async def measure(self, node_id, names):
        await self.call("measure", node_id)
        answer = MeasureVolumesResponse(free_bytes=self.free, free_files=1000)
        for name in names:
            if self.volumes.get((node_id, name)):
                answer.volumes[name].bytes = 1 << 30
        return answer

    async def check_task(self, node, task):
        await self.call("check", node.id)
        if node.id in self.without_paths:
            raise FailedPrecondition("there is no such path on this node")
        return CheckTaskResponse(shared_sources=[mount.source for mount in task.spec.container.mounts])

    async def fetch_image(self, node_id, task):
        await self.call("image", node_id)
        if self.without_images.intersection(images_of(task)):
            raise NotFound("no such image")

    @asynccontextmanager
    async def transfer(self, target_id, request, bytes_per_second):
        source_id, name, seconds = request.sender_node_id, request.name, [self.first_pass]

        async def one_pass(serial):
            running = {id(one) for one in self.writers(name) if one.ended is None}
            state = self.volumes[source_id, name] - running
            self.copies[target_id, name] = (0, state)
            what = "last pass" if serial else "pass"
            await self.call(what, source_id, target_id, seconds=seconds.pop() if seconds else 0.2)
            self.copies[target_id, name] = (serial, state)
            yield PassProgress(done=True, users=self.users)

        yield one_pass

    async def adopt(self, node_id, request):
        await self.call("adopt", node_id)
        serial, state = self.copies.pop((node_id, request.name))
        if serial != request.serial:
            raise FailedPrecondition("no whole copy")
        self.volumes[node_id, request.name] = state
        self.world.spawn(self.report(node_id, request.name))
        await self.call("adopt's answer", node_id)
        return ""

    async def retire(self, node_id, request):
        await self.call("retire", node_id)
        self.volumes.pop((node_id, request.name), None)

    async def move(self, name: str, machine) -> None:
        store = self.world.store
        group = group_of(store.volume_homes.by("name", name)[0], store)
        move = await self.moves.plan(group, store.nodes.get(machine.id))
        await store.update(lambda tx: writes.begin(tx, group, move, self.world.clock.now()))

    def last(self, name: str = "data") -> VolumeMove:
        return self.world.store.volume_homes.by("name", name)[0].move


@asynccontextmanager
async def swarm(nodes: int = 3, seed: int = 1, faults: Faults | None = None):
    async with FaultySwarm(seed, faults or Faults()).alive(nodes) as world:
        await set_swarm(world)
        disks = Disks(world)
        yield world, disks
        assert not disks.faults
