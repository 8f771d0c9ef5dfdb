"""Seeded storms of node and network faults, after which the swarm must settle."""

import asyncio
from collections import Counter
from random import Random

from flota.manager.operations.updates import update_status
from flota.specs.services.service_tasks import is_job, place_of
from flota.v1.types_pb2 import NodeAvailability, RebalancePolicy, TaskState, UpdateConfig
from tests.simulation.orchestration.clocks import step_workers_clocks
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.machines import Machine
from tests.simulation.orchestration.world import Faults

_ACTIVE, _DRAIN = NodeAvailability.NODE_AVAILABILITY_ACTIVE, NodeAvailability.NODE_AVAILABILITY_DRAIN


class Storm:
    """Injects random temporary faults, at most one at a time for each machine."""

    def __init__(self, world: FaultySwarm) -> None:
        self.world = world
        self.rng = Random(world.seed * 7919 + 2)
        self.services: list[str] = []
        self._busy: set[object] = set()
        self._under_way: list[asyncio.Task] = []

    async def deploy(self) -> None:
        world = self.world
        web = world.spec("web", 4)
        web.update.order, web.update.parallelism = UpdateConfig.ORDER_START_FIRST, 1
        web.rebalance = RebalancePolicy.REBALANCE_POLICY_ON_JOIN
        apart = world.spec("apart", 3)
        apart.task.placement.max_replicas = 1
        pinned = world.spec("pinned", on=world.machines[0], volume=True)
        for spec in (web, apart, pinned, world.spec("single", volume=True), world.spec("agent", None)):
            self.services.append(await world.create(spec))
        await asyncio.sleep(3)

    def act(self) -> None:
        faults = [self.cut, self.cut, self.one_way, self.stall, self.flap, self.restart, self.crash, self.power]
        others = [self.new_leader, self.leader_alone, self.leader_stalls, self.update, self.job, self.drain]
        action = self.rng.choice(faults + others)
        machine = self.rng.choice(self.world.machines)
        needs = {machine} if action in faults else set(self.world.machines) if action == self.leader_alone else {action}
        if not needs & self._busy:
            self._busy |= needs
            self._under_way.append(self.world.spawn(action(machine)))
            self._under_way[-1].add_done_callback(lambda _: self._busy.difference_update(needs))

    async def end(self) -> None:
        await asyncio.gather(*self._under_way)

    async def resume_updates(self) -> None:
        """Resume updates that were paused because a random crash fell into their monitor period."""
        for service in list(self.world.store.services):
            if update_status.is_paused(service):
                await self.world.change(
                    service.id, lambda one: one.CopyFrom(update_status.resumed(one, self.world.clock.now()))
                )

    async def _a_while(self) -> None:
        await asyncio.sleep(self.rng.choice([1, 2.5, 4, 10, 20, 40]) * self.rng.uniform(0.8, 1.2))

    async def cut(self, machine: Machine) -> None:
        machine.cut()
        await self._a_while()
        machine.set()

    async def one_way(self, machine: Machine) -> None:
        sends = self.rng.random() < 0.5
        machine.set(sends=sends, receives=not sends)
        await self._a_while()
        machine.set()

    async def stall(self, machine: Machine) -> None:
        machine.set(stalled=True)
        await self._a_while()
        machine.set()

    async def flap(self, machine: Machine) -> None:
        for _ in range(4):
            machine.cut()
            await asyncio.sleep(self.rng.uniform(0.5, 6))
            machine.set()
            await asyncio.sleep(self.rng.uniform(0.05, 3))

    async def restart(self, machine: Machine) -> None:
        await machine.stop(in_order=True)
        await self._a_while()
        machine.start()

    async def crash(self, machine: Machine) -> None:
        await machine.stop(in_order=False)
        await self._a_while()
        machine.start()

    async def power(self, machine: Machine) -> None:
        await machine.lose_power()
        await self._a_while()
        machine.pull = (0.5, 6.0)
        machine.boot()

    async def new_leader(self, _: Machine) -> None:
        """Start a new leader, as after an election or the return of the quorum."""
        self.world.stop_leader()
        await asyncio.sleep(self.rng.choice([0.5, 1, 2, 30]))
        self.world.start_leader()

    async def leader_alone(self, _: Machine) -> None:
        await asyncio.gather(
            *map(self._cut_for, self.world.machines, [self.rng.choice([5, 10, 30, 80])] * 99, strict=False)
        )

    async def _cut_for(self, machine: Machine, seconds: float) -> None:
        machine.cut()
        await asyncio.sleep(seconds)
        machine.set()

    async def leader_stalls(self, _: Machine) -> None:
        self.world.stall_leader(self.rng.uniform(1, 10))

    async def update(self, _: Machine) -> None:
        service_id, image = self.rng.choice(self.services), f"app:{self.world.store.index}"
        await self.world.update(service_id, lambda spec: setattr(spec.task.container, "image", image))
        if self.rng.random() < 0.3:
            await asyncio.sleep(self.rng.uniform(0, 8))
            await self.world.roll_back(service_id)

    async def job(self, machine: Machine) -> None:
        on = self.rng.choice([machine, None])
        await self.world.create(self.world.job(f"job{self.world.store.index}", 2, on=on))

    async def drain(self, machine: Machine) -> None:
        await self.world.set_availability(machine.id, _DRAIN)
        await self._a_while()
        await self.world.set_availability(machine.id, _ACTIVE)


def is_calm(world: FaultySwarm) -> bool:
    for service in world.store.services:
        programs = world.programs(service.id)
        if is_job(service):
            done = {task.slot for task in world.tasks(service.id) if task.status.state == TaskState.TASK_STATE_COMPLETE}
            if programs or len(done) != service.spec.replicated_job.total_completions:
                return False
            continue
        wanted = service.spec.replicated.replicas or len(world.machines)
        ids = {program.task.id for program in programs}
        if (
            list(Counter(place_of(program.task) for program in programs).values()) != [1] * wanted
            or ids != {task.id for task in world.up(service.id)}
            or any(program.task.spec.container.image != service.spec.task.container.image for program in programs)
        ):
            return False
    running = {id for machine in world.machines for id in machine.kernel.programs}
    return all(machine.balanced == running for machine in world.machines)


async def random_faults(seed: int, clock_steps: bool = False) -> FaultySwarm:
    world = FaultySwarm(seed, Faults(stop=(0.01, 5.0), crash_after=300.0 if seed % 3 == 2 else 0.0))
    world.ledger.latency, world.ledger.fails = (0.001, 0.02), 0.02
    async with world.alive(4):
        storm = Storm(world)
        await storm.deploy()
        if clock_steps:
            world.spawn(step_workers_clocks(world, Random(seed)))
        for _ in range(25):
            storm.act()
            await asyncio.sleep(storm.rng.expovariate(1 / 6.0))
        await storm.end()
        world.faults.crash_after = 0.0
        for _ in range(120):
            await asyncio.sleep(2)
            if is_calm(world):
                return world
            await storm.resume_updates()
        raise AssertionError(f"no calm after the storm:\n{world.snapshot()}")
