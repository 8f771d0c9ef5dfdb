"""A swarm that runs the programs of programs.py, and fills a Record.

The control API, the leader's loops, the dispatcher and the workers' task controllers are real. Raft, the kernel and the
data path are simulated. The managers run no tasks.
"""

import asyncio
import signal
from collections.abc import Callable
from dataclasses import replace
from math import inf

from flota.manager.clocks.clock import seconds
from flota.manager.control.servicer import Control
from flota.manager.controllers.reboots.loop import Reboots
from flota.specs.networks.target_ports import routed_port, target_port
from flota.specs.rollout.status import is_about
from flota.specs.services.replicas import replicas_of
from flota.v1.dispatcher_pb2 import AssignmentChange
from flota.v1.rollouts_pb2 import Rollout
from flota.v1.types_pb2 import OnLoss, UpdateStatus
from flota.worker.runtime.container import Running
from flota.worker.runtime.execution.processes import Completed
from tests.simulation.lifecycle.programs import behaviour_of
from tests.simulation.lifecycle.record import Claim, Command, Record, Routing, Run
from tests.simulation.orchestration.faulty_swarm import FaultySwarm
from tests.simulation.orchestration.machines import Kernel, Machine

SERVICE, PEER = "web", "peer"
# Seconds that a program needs to exit after SIGTERM, and that a machine needs to shut down and to boot.
_EXIT_TIME, _SHUTDOWN_TIME, _BOOT_TIME = 0.3, 60, 10


def now() -> float:
    return asyncio.get_running_loop().time()


class ProgramKernel(Kernel):
    """Runs each container's program according to its image."""

    async def _do(self, call, note=""):
        """Take no time. Fewer reports make a history cheaper, and image pulls still vary the order of events."""

    async def create(self, container):
        await super().create(container)
        for mount in container.task.spec.container.mounts:
            await self._machine.report_volume(mount.source)

    async def launch(self, container_id):
        task, node = self._tasks[container_id], self._machine.name
        container = task.spec.container
        behaviour = behaviour_of(container.image).on(node)
        if broken := self._world.broken.get((container.image, str(task.slot or node.removeprefix("n")))):
            behaviour = broken
        elif container.image in self._world.record.hung_since:
            behaviour = behaviour_of("never-listens")
        port = int(dict(variable.split("=") for variable in container.env).get("PORT", 0))
        created = seconds(task.meta.created_at) - self._world.clock.EPOCH
        run = Run(task.id, str(task.slot or node), node, container.image, port, behaviour, created, now())
        for earlier in self._world.record.runs:
            if earlier.task_id == task.id:
                earlier.rerun = min(earlier.rerun, now())
                run.is_rerun = True
        self.programs[container_id] = run
        record = self._world.record
        {SERVICE: record.runs, PEER: record.peers}.get(task.service_annotations.name, record.jobs).append(run)
        if behaviour.needs:
            run.unblocked = inf
            self._try_to_unblock(run)
        if behaviour.checks_after < inf:
            asyncio.get_running_loop().call_later(behaviour.checks_after, self._check_own_port, run)
        if behaviour.exits_after < inf:
            asyncio.get_running_loop().call_later(behaviour.exits_after, self.exit, run, behaviour.exit_code)
        return Running(4711, container_id)

    def _try_to_unblock(self, run: Run) -> None:
        record = self._world.record
        others = record.peers if "peer" in record.flags and run in record.runs else record.runs
        others = [other for other in others if other is not run and other.is_alive(now()) and other.behaviour.needs]
        if run.behaviour.needs == "lock":
            is_free = all(other.unblocked == inf for other in others)
        else:
            # Members of one service address each other by slot, and separate services by name.
            is_free = any("peer" not in record.flags or other.task_id in self._machine.backends for other in others)
        if is_free and run.ended == inf:
            run.unblocked = now()
        elif run.ended == inf:
            asyncio.get_running_loop().call_later(0.5, self._try_to_unblock, run)

    def _check_own_port(self, run: Run) -> None:
        if run.behaviour.other_port in run.held_inside and run.ended == inf:
            run.stall += 0.5
            asyncio.get_running_loop().call_later(0.5, self._check_own_port, run)

    async def hold_inner_connections(self, task, ports, *_):
        """Clients connect all the time, so the hold begins at once."""
        if (run := self.programs.get(task.id)) is not None:
            run.held_inside = ports

    async def waiting_inner_connections(self, task):
        run = self.programs.get(task.id)
        return {run.behaviour.other_port} if run is not None and run.stall else set()

    def holds_connections(self, task):
        return self._machine.holds_connections

    async def hold_closed_ports(self, task, is_held):
        if (run := self.programs.get(task.id)) is not None:
            for period in run.holds:
                period[1] = min(period[1], now())
            if is_held:
                run.holds.append([now(), inf])

    def exit(self, run: Run, code: int) -> None:
        """End a program unasked."""
        if run.ended == run.signalled == inf:
            run.failed = min(run.failed, now())
            self.end(run.task_id, code)

    async def signal(self, container_id, number):
        run = self.programs.get(container_id)
        if run is None:
            return
        run.signalled = min(run.signalled, now())
        if number == signal.SIGKILL:
            run.was_killed = True
            self.end(container_id, 137)
        elif not run.behaviour.ignores_sigterm:
            asyncio.get_running_loop().call_later(_EXIT_TIME, self.end, container_id, 0)

    def end(self, container_id, code):
        if run := self.programs.pop(container_id, None):
            run.ended = now()
        super().end(container_id, code)

    async def listening_ports(self, task, pids):
        run = self.programs.get(task.id)
        if run is None:
            return set()
        is_open = now() >= run.started + run.stall + run.behaviour.other_port_after
        other_port = run.behaviour.other_port if is_open else 0
        return {other_port, run.port if run.has_port_open(now()) else 0} - {0}

    async def inner_connections(self, task):
        run = self.programs.get(task.id)
        return (
            {run.behaviour.other_port} if run is not None and run.behaviour.is_proxy and run.answers(now()) else set()
        )

    async def execute(self, container_id, argv, *, limit):
        run = self.programs.get(container_id)
        if run is not None and run.started + run.behaviour.sick_after <= now() < run.signalled:
            run.failed = min(run.failed, now())
        return Completed(0 if run is not None and run.answers(now()) else 1, "")


class RoutingMachine(Machine):
    """A machine that records where its assignments tell it to send the service's connections."""

    kernel_kind = ProgramKernel

    def __init__(self, world, node_id):
        super().__init__(world, node_id)
        self.name = f"n{len(world.machines) + 1}"
        self.is_rebooting = False
        self._peers, self._service, self._routing = {}, None, None
        # The tasks behind the names of services on the internal network.
        self.backends = set()

    @property
    def holds_connections(self):
        return self._service is not None and self._service.holds_connections

    def _balance(self, assigned):
        # Assignments may arrive before the call that creates the service has returned.
        if (stored := self.world.store.services.by_name(SERVICE)) is not None:
            self.world.service_id = stored.id
        if assigned.complete:
            self._peers, self._service = {}, None
        network = self.world.store.networks.by_name("ingress" if self.world.record.is_exposed else "flota")
        for change in assigned.changes:
            service, peer = change.service, change.peer
            if peer.network_id == self.world.store.networks.by_name("flota").id:
                (self.backends.add if peer.ready else self.backends.discard)(peer.task_id)
            if service.network_id == network.id and service.service_id == self.world.service_id:
                self._service = None if change.action == AssignmentChange.ACTION_REMOVE else service
            elif peer.network_id == network.id:
                self._peers.pop(peer.task_id, None)
                if peer.ready and peer.service_id == self.world.service_id:
                    self._peers[peer.task_id] = peer
        self._record_routing()

    def _record_routing(self):
        previous, current = self._routing, None
        if self._service is not None:
            targets = {id: self._target_port(peer) for id, peer in self._peers.items()}
            # The comparison runs this file on 0.5.0, which has no such field.
            starting = {id: targets.pop(id) for id, peer in self._peers.items() if getattr(peer, "starting", False)}
            current = Routing(self.name, targets, not targets and self.holds_connections, now(), starting=starting)
            if previous is not None and replace(previous, start=now()) == current:
                return
            self.world.record.routings.append(current)
        if previous is not None:
            previous.end = now()
        self._routing = current

    def _target_port(self, peer):
        if self._service.routes:
            return routed_port(peer, self._service.routes[0])
        return target_port(peer, self._service.ports[0]) if self._service.ports else 80

    async def lose_power(self):
        await super().lose_power()
        self._peers, self._service = {}, None
        self._record_routing()

    async def reboot(self):
        """Shut down as the daemon does: announce it, let the managers move the tasks, and stop those that remain."""
        outage = Command(["shutdown", self.name], now())
        self.world.record.commands.append(outage)
        await self.describe(shutting_down=True)
        await self.world.wait(lambda: not self.kernel.programs, _SHUTDOWN_TIME)
        if self.has_daemon:
            await self._tasks.end_all()
        await asyncio.sleep(1)
        if self._session is not None:
            term, session_id = self._session
            # The first name is that of the releases up to 0.11.0.
            leave = getattr(term, "end_session", None) or term.sessions.leave
            leave(self.id, session_id)
        await self.lose_power()
        await asyncio.sleep(_BOOT_TIME)
        await self.describe(shutting_down=False, boot_id=str(now()))
        self.boot()
        self.is_rebooting = False
        outage.end = now()

    async def report_volume(self, name):
        if all(volume.name != name for volume in self.world.store.nodes.get(self.id).description.volumes):
            await self.world.change_node(self.id, lambda node: node.description.volumes.add(name=name))

    async def describe(self, **fields):
        def change(node):
            for name, value in fields.items():
                setattr(node.description, name, value)

        await self.world.change_node(self.id, change)


class ClaimRecorder:
    """Records after each transaction what flota tells users. It takes the place of FaultySwarm's promises."""

    programs = ()

    def __init__(self, world):
        self._store, self._record = world.store, world.record

    async def watch(self):
        """Only wait: the world counts as ended when this returns, and the record is judged afterwards."""
        await asyncio.Event().wait()

    def check(self):
        self._record.last_write = now()
        claim = self._claim()
        if [claim] != self._record.claims[-1:]:
            self._record.claims.append(claim)

    def _claim(self):
        service = self._store.services.by_name(SERVICE)
        if service is None:
            return Claim("", 0, "", False, "", "", now())
        rollout = self._store.rollouts.get(service.id)
        if rollout is None or not is_about(rollout, service):
            rollout = Rollout()
        replicas = None if service.spec.HasField("global") else replicas_of(service)
        state = service.update_status.state
        return Claim(
            service.spec.task.container.image,
            0 if service.spec.stopped else replicas,
            UpdateStatus.State.Name(state).removeprefix("STATE_").lower() if state else "",
            rollout.phase == Rollout.PHASE_SUCCEEDED,
            rollout.message,
            service.update_status.message,
            now(),
        )


class LifecycleSwarm(FaultySwarm):
    machine_kind, promises_kind = RoutingMachine, ClaimRecorder

    def __post_init__(self):
        self.record = Record()
        self.service_id = ""
        # The behaviour of the programs that keep crashing, by image and slot.
        self.broken = {}
        super().__post_init__()
        self.control = Control(self.store, self.clock, self.rng, list)

    def _cluster(self):
        cluster = super()._cluster()
        # The default of a new swarm.
        cluster.spec.volume_on_loss = OnLoss.ON_LOSS_WAIT
        # Frequent heartbeats would take most of the simulation's processor time.
        cluster.spec.dispatcher.heartbeat_period.seconds = 5
        return cluster

    async def add_node(self, **resources):
        node_id = await super().add_node(**resources)
        machine = self.machines[-1]
        await machine.describe(hostname=machine.name, boot_id="first", can_reboot=True)
        return node_id

    def start_leader(self):
        super().start_leader()
        reboots = Reboots(self.store, self.clock, self.rng, self.control.reboot_facts, None, self._reboot)
        self._loops.append(self._group.create_task(reboots.run()))

    async def _reboot(self, node_id, request):
        description = self.store.nodes.get(node_id).description
        machine = self.machine(description.hostname)
        if machine.sends and not machine.is_rebooting and request.boot_id == description.boot_id:
            machine.is_rebooting = True
            self.spawn(machine.reboot())

    def machine(self, name: str) -> RoutingMachine:
        return next(machine for machine in self.machines if machine.name == name)

    async def wait(self, condition: Callable[[], bool], limit: float) -> None:
        """Wait until the condition holds, or for `limit` seconds."""
        deadline = now() + limit
        while not condition() and now() < deadline:  # noqa: ASYNC110 - programs end without a store event
            await asyncio.sleep(2)
