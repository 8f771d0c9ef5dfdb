"""Plays a history of histories.py through the control API. A change that flota refuses is left out."""

import asyncio
import copy
import zlib
from dataclasses import replace

from flota.manager.operations.updates import update_status
from flota.manager.reports.availability import stable_from
from flota.rpc.errors import FlotaError
from flota.specs.access.ownership import STACK
from flota.specs.syntax.mounts import parse_mount
from flota.v1 import control_pb2 as api
from flota.v1.types_pb2 import NodeAvailability, UpdateConfig
from flota.v1.volume_copies_pb2 import PromoteVolumeRequest
from tests.simulation.orchestration.homes import set_swarm
from tests.simulation.orchestration.rules import BrokenRule
from tests.simulation.pairs.histories import FAULTS, KINDS, READS, WRITES, parse
from tests.simulation.pairs.promises import Intent
from tests.simulation.pairs.world import World
from tests.simulation.virtual_time import run
from tests.simulation.volumes.stories import begin_move

# Seconds after the last fault in which every service must run, and for which it must then go on running.
_RECOVERY, _CALM = 240, 12
_LOST_AFTER = 10
_STACK = "shop"


class Player:
    def __init__(self, world, services):
        self.world, self.promises = world, world.promises
        self._declared = {one.name: one for one in services}
        self._ids, self._faults = {}, {}
        self._renamings = 0

    async def begin(self):
        """Create the services. Return whether flota has accepted the first."""
        for name, declared in self._declared.items():
            spec, kinds = self._spec(declared)
            read_only = {mount.target for mount in spec.task.container.mounts if mount.read_only}
            starts_first, has_lost_after = (flag in declared.flags for flag in ("start-first", "lost-after"))
            await self._create(spec, Intent(name, kinds, declared.replicas, starts_first, has_lost_after, read_only))
            if not self._ids:
                return False
        await asyncio.sleep(2 if any("hasty" in one.flags for one in self._declared.values()) else 15)
        return True

    def _spec(self, declared):
        spec, kinds = self.world.spec(f"{_STACK}_{declared.name}", declared.replicas), {}
        spec.annotations.labels[STACK] = _STACK
        spec.ClearField("endpoint")
        spec.task.restart.delay.seconds = 1
        for number, kind in enumerate(declared.kinds):
            name, options = f"{declared.name}{number}", ",readonly" if kind == READS else ""
            if is_guest := kind in (READS, WRITES):
                first = next(iter(self._declared.values()))
                name, kind = f"{first.name}0", first.kinds[0]
            if kind == "implicit":
                spec.task.container.image, kinds["/data"] = "volume:1", kind
            else:
                text = KINDS[kind]
                if is_guest and kind in ("plain", "mirrored", "copied"):
                    text, kind = "source=NAME", "plain"
                spec.task.container.mounts.append(
                    parse_mount(f"{text.replace('NAME', name)},target=/{number}{options}")
                )
                kinds[f"/{number}"] = kind
        if "start-first" in declared.flags:
            spec.update.order = UpdateConfig.ORDER_START_FIRST
        if "lost-after" in declared.flags:
            spec.lost_after.duration.seconds = _LOST_AFTER
        return spec, kinds

    async def _ask(self, call):
        """Return the answer to a user's call, or None after a refusal."""
        answer = await self.world.on_the_leader(call)
        if isinstance(answer, FlotaError):
            self.promises.note(f"refused: {answer}")
            return None
        return answer

    async def _create(self, spec, intent):
        is_unasked = "unasked" in self._declared[intent.name].flags
        control = self.world.unasking_control if is_unasked else self.world.control
        self.promises.next_intent = intent
        if (answer := await self._ask(control.CreateService(api.CreateServiceRequest(spec=spec), None))) is not None:
            self._ids[intent.name] = answer.service.id

    async def take(self, step):
        self.promises.note(f"> {step.verb} {step.service} {step.number}")
        if (service_id := self._ids.get(step.service)) is None:
            return
        action = getattr(self, step.verb.replace("-", "_"))
        if step.verb not in FAULTS:
            await action(self.world.store.services.get(service_id), step.number)
        else:
            runs = self.world.programs(service_id) or self.world.runs(service_id)
            machine = runs[-1].machine if runs else self.world.machines[0]
            key = {"election": step.verb, "drain": (step.verb, machine)}.get(step.verb, machine)
            if key not in self._faults or self._faults[key].done():
                self._faults[key] = self.world.spawn(action(machine, step.number))
        await asyncio.sleep(step.pause)

    async def end(self):
        """Wait for the end of the faults, and then for the services."""
        await asyncio.gather(*self._faults.values())
        self.promises.note("> the faults have ended")
        calm = 0
        # No volume moves to a flapping node.
        flapping = max(0, *(stable_from(node) - self.world.clock.now() for node in self.world.store.nodes))
        for _ in range(int(flapping) + _RECOVERY + _CALM):
            await asyncio.sleep(1)
            absent = self.promises.absent()
            if (calm := 0 if absent else calm + 1) == _CALM:
                return self.promises.check_running()
            for service in filter(update_status.is_paused, list(self.world.store.services)):
                await self._ask(self.world.control.ResumeUpdate(api.ResumeUpdateRequest(service_id=service.id), None))
        raise self.promises.failure(absent or "a service does not run for long")

    # Faults.

    async def power(self, machine, seconds):
        await machine.lose_power()
        await asyncio.sleep(seconds)
        machine.boot()

    async def cut(self, machine, seconds):
        machine.cut()
        await asyncio.sleep(seconds)
        machine.set()

    async def stall(self, machine, seconds):
        machine.set(stalled=True)
        await asyncio.sleep(seconds)
        machine.set()

    async def crash(self, machine, seconds, in_order=False):
        await machine.stop(in_order=in_order)
        await asyncio.sleep(seconds)
        machine.start()

    async def restart(self, machine, seconds):
        await self.crash(machine, seconds, in_order=True)

    async def drain(self, machine, seconds):
        self.promises.write_off(machine)
        await self.world.set_availability(machine.id, NodeAvailability.NODE_AVAILABILITY_DRAIN)
        await asyncio.sleep(seconds)
        await self.world.set_availability(machine.id, NodeAvailability.NODE_AVAILABILITY_ACTIVE)

    async def election(self, _, seconds):
        self.world.stop_leader()
        await asyncio.sleep(seconds / 5)
        self.world.start_leader()

    # Changes.

    async def _update(self, service, change=lambda spec: None, **fields):
        spec = copy.deepcopy(service.spec)
        change(spec)
        request = api.UpdateServiceRequest(service_id=service.id, spec=spec, version=service.meta.version, **fields)
        await self._ask(self.world.control.UpdateService(request, None))

    async def kill(self, service, _):
        for program in self.world.programs(service.id)[:1]:
            program.machine.kernel.end(program.task.id, 1)

    async def image(self, service, _):
        image = f"{service.spec.task.container.image.partition(':')[0]}:{self.world.store.index}"
        await self._update(service, lambda spec: setattr(spec.task.container, "image", image))

    async def rollback(self, service, _):
        await self._update(service, rollback=api.UpdateServiceRequest.ROLLBACK_PREVIOUS)

    async def scale(self, service, replicas):
        await self._update(service, lambda spec: setattr(spec.replicated, "replicas", replicas))

    async def lost_after(self, service, _):
        await self._update(service, lambda spec: setattr(spec.lost_after.duration, "seconds", _LOST_AFTER))

    async def renew(self, service, _):
        count = self.promises.intents[service.id].renewals + 1
        await self._update(service, lambda spec: setattr(spec.task, "force_update", count), renew_anon_volumes=True)

    async def recreate(self, service, _, name=""):
        """Remove the service, and create it again at once."""
        spec, intent = copy.deepcopy(service.spec), self.promises.intents[service.id]
        spec.annotations.name = name or spec.annotations.name
        if await self._ask(self.world.control.RemoveService(api.RemoveServiceRequest(service_id=service.id), None)):
            del self._ids[intent.name]
            await self._create(spec, replace(intent))

    async def rename(self, service, _):
        self._renamings += 1
        await self.recreate(service, 0, f"{service.spec.annotations.name}-{self._renamings}")

    def _volume_of(self, service):
        name = service.spec.annotations.name
        return min((home.name for home in self.world.store.volume_homes if name in home.writers), default="")

    async def move(self, service, number):
        target = self.world.machines[number % len(self.world.machines)]
        name = self._volume_of(service)
        if all(home.node_id != target.id for home in self.world.store.volume_homes.by("name", name)):
            self.promises.note(f"move of {name}: {await begin_move(self.world, name, target.id) or 'begun'}")

    async def promote(self, service, _):
        await self._ask(self.world.service.PromoteVolume(PromoteVolumeRequest(name=self._volume_of(service)), None))


async def _play(history):
    services, steps = parse(history)
    # The steps do not change the seed, so a history without some of them begins in the same way.
    async with World(zlib.crc32(repr(services).encode())).alive(3) as world:
        await set_swarm(world)
        player = Player(world, services)
        if await player.begin():
            for step in steps:
                await player.take(step)
            await player.end()
        return world.promises


def play(history):
    """Return the promises, which have the timeline. Raises BrokenRule."""
    try:
        return run(_play(history))
    except ExceptionGroup as errors:
        command = f"python -m tests.simulation.pairs '{history}'"
        if isinstance(first := errors.exceptions[0], BrokenRule):
            raise BrokenRule(f"{first}\n{command}") from None
        errors.add_note(command)
        raise
