"""A simulated swarm whose machines are rebooted by the real reboot controller.

The guarantees in docs/reference/reboots.md are checked at each reboot request and after every transaction.
"""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context

from flota.manager.control.reboots import RebootCalls
from flota.manager.controllers.reboots.loop import Reboots
from flota.manager.raft.interface import MemberStatus
from flota.rpc.errors import FailedPrecondition, Unavailable
from flota.specs.nodes.reboots import is_pending, phase_word
from flota.specs.task_states import is_terminal
from flota.v1.objects_pb2 import Cluster
from flota.v1.reboots_pb2 import NodeReboot, PlanMaintenanceRequest, RebootNodesRequest
from flota.v1.types_pb2 import Mount, NodeAvailability, NodeRole, OnLoss, UpdateConfig
from tests.simulation.orchestration.ledger import BY_LEADER
from tests.simulation.orchestration.web import web
from tests.simulation.orchestration.world import World

# Seconds that a rebooted manager needs to catch up with the Raft log.
CATCHING_UP = 20.0


class Fleet(World):
    """A swarm with managers m1… and workers w1…. `ids` maps these names to node ids."""

    def __post_init__(self):
        super().__post_init__()
        self.ids = {}
        self.leader = "m1"
        # The names of the machines that got a reboot request, in order, and of the machines that have not returned yet.
        self.told, self.away = [], set()
        self.never_returns, self.command_fails, self.ignores_command, self.flag_survives = set(), set(), set(), set()
        self.open_calls = {}
        self._has_log_from = {}
        self._requests = set()
        self.control = RebootCalls(
            self.store, self.clock, self.rng, self.members, open_calls=lambda id: self.open_calls.get(id, [])
        )
        check = self.ledger._after_each
        self.ledger._after_each = lambda: (check(), self._check_turns())

    @asynccontextmanager
    async def swarm(self, managers=3, workers=2, cpus=64):
        async with self.alive(0):
            names = [f"m{n + 1}" for n in range(managers)] + [f"w{n + 1}" for n in range(workers)]
            for name in names:
                self.ids[name] = await self.add_node(cpus=cpus)
                await self.change_node(self.ids[name], lambda node, name=name: _describe(node, name))
            await self.configure(lambda spec: setattr(spec, "volume_on_loss", OnLoss.ON_LOSS_WAIT))
            yield self

    def start_leader(self):
        super().start_leader()
        context = copy_context()
        context.run(BY_LEADER.set, True)
        loop = Reboots(self.store, self.clock, self.rng, self.control.reboot_facts, self, self._call)
        self._loops.append(self._group.create_task(loop.run(), context=context))

    # Raft.

    def members(self):
        return [
            MemberStatus(
                number, id, "", True, name == self.leader, self.agents[id].alive,
                match=self.store.index if self._has_log(name) else 0, behind=0 if self._has_log(name) else 1000,
            )
            for number, (name, id) in enumerate(self.ids.items())
            if name.startswith("m")
        ]  # fmt: skip

    def _has_log(self, name):
        return self.agents[self.ids[name]].alive and self._has_log_from.get(name, 0) <= _elapsed()

    def elect(self):
        self.leader = next(name for name in self.ids if name[0] == "m" and name != self.leader and self._has_log(name))

    async def transfer_leadership(self):
        self.elect()

    async def kill_leader(self, pause=1.0):
        """Kill the leader's process, and start the loops under a newly elected leader."""
        self.stop_leader()
        await asyncio.sleep(pause)
        self.elect()
        self.start_leader()

    # Machines.

    async def _call(self, node_id, request):
        node = self.store.nodes.get(node_id)
        name = node.description.hostname
        await asyncio.sleep(self.rng.uniform(0, 0.2))
        if not self.agents[node_id].alive:
            raise Unavailable("it is down")
        if name in self.command_fails:
            raise FailedPrecondition("its reboot command failed: no permission")
        if request.boot_id != self.node(name).description.boot_id or (name, request.request) in self._requests:
            return
        self._requests.add((name, request.request))
        assert not self.away, f"{name} is told to reboot while {self.away} is away"
        assert name != self.leader, "the leader reboots itself"
        if name.startswith("m"):
            others = [one for one in self.ids if one.startswith("m") and one != name]
            assert sum(map(self._has_log, others)) > (len(others) + 1) // 2, f"without {name} the quorum is lost"
        self.told.append(name)
        if name not in self.ignores_command:
            self.away.add(name)
            context = copy_context()
            context.run(BY_LEADER.set, False)
            self._agent_tasks.append(self._group.create_task(self._reboot(name), context=context))

    async def _reboot(self, name):
        id = self.ids[name]
        await asyncio.sleep(self.rng.uniform(0, 3))
        await self.change_node(id, lambda node: setattr(node.description, "shutting_down", True))
        with suppress(AssertionError):
            await self.until(lambda: all(map(is_terminal, self.store.tasks.by("node", id))), within=60)
        await self.kill(id)
        if name not in self.never_returns:
            await asyncio.sleep(self.rng.uniform(5, 200))
            await self.boot(name)

    async def boot(self, name):
        def describe(node):
            node.description.boot_id += "+"
            node.description.shutting_down = False
            node.description.reboot_required = name in self.flag_survives

        self._has_log_from[name] = _elapsed() + CATCHING_UP
        await self.change_node(self.ids[name], describe)
        await self.revive(self.ids[name])
        if name.startswith("m"):
            await asyncio.sleep(CATCHING_UP)
        self.away.discard(name)

    def _check_turns(self):
        turns = [one for one in self.store.nodes if NodeReboot.PHASE_QUEUED < one.reboot.phase < NodeReboot.PHASE_DONE]
        assert len(turns) <= 1, "two nodes have their turn"

    # Helpers for tests.

    def node(self, name):
        return self.store.nodes.get(self.ids[name])

    def phase(self, name):
        return phase_word(self.node(name).reboot)

    def places(self, service_id):
        return Counter(self.store.nodes.get(task.node_id).description.hostname for task in self.up(service_id))

    async def deploy(self, spec, *, on=""):
        """Deploy a service. With `on`, its tasks start on that node but are not pinned to it."""
        others = [id for name, id in self.ids.items() if on and name != on]
        for id in others:
            await self.set_availability(id, NodeAvailability.NODE_AVAILABILITY_PAUSE)
        service_id = await self.create(spec)
        await self.until(lambda: len(self.up(service_id)) == (spec.replicated.replicas or len(self.ids)))
        for id in others:
            await self.set_availability(id, NodeAvailability.NODE_AVAILABILITY_ACTIVE)
        return service_id

    async def database(self, on, name="db", **fields):
        spec = web(1, name)
        spec.update.order = UpdateConfig.ORDER_STOP_FIRST
        spec.task.container.mounts.add(type=Mount.TYPE_VOLUME, source=name, target="/data")
        spec.MergeFrom(type(spec)(**fields))
        service_id = await self.deploy(spec, on=on)
        await self.change_node(self.ids[on], lambda node: node.description.volumes.add(name=name))
        return service_id

    async def configure(self, change):
        def write(tx):
            cluster = Cluster()
            cluster.CopyFrom(tx.cluster)
            change(cluster.spec)
            tx.update(cluster)

        await self.store.update(write)

    async def require_reboot(self, *names, is_required=True):
        for name in names:
            await self.change_node(self.ids[name], lambda one: setattr(one.description, "reboot_required", is_required))

    async def request(self, *names, **fields):
        await self.control.RebootNodes(RebootNodesRequest(node_ids=names, **fields), None)

    async def plan(self, name, drain=False):
        return await self.control.PlanMaintenance(PlanMaintenanceRequest(node_id=name, drain=drain), None)

    async def until_idle(self, within=7200):
        await self.until(lambda: not any(map(is_pending, self.store.nodes)), within=within)


def _elapsed():
    return asyncio.get_running_loop().time()


def _describe(node, name):
    node.description.hostname, node.description.boot_id, node.description.can_reboot = name, "first", True
    if name.startswith("m"):
        node.role = node.spec.desired_role = NodeRole.NODE_ROLE_MANAGER
