"""Quality of placement: `python -m bench.scheduler.placement [--nodes 3 10 50] [--seed 1] [--json]`. No containers.

The leader's real loops, with default settings, run a simulated cluster through a year (placement_history.py). Each cell
has flota's figure, that of SwarmKit's rule, and a lower bound. The first three are means over the year.

    stopped      services that the worst loss of a node, or of a zone if there are zones, would stop
    replicated   the same, counting only services with several replicas
    fullest_%    the memory in use on the fullest node; the bound is that of divisible, evenly spread tasks
    exposed      how often a planned change left all replicas of a service on one node or in one zone
    moved        tasks that were replaced on another node

The year has 156 steps (deploys, updates, scaling, two rolling reboots, four lost nodes) on nodes of 4 to 16 GiB. flota
stays above the bound for memory because one task can take a quarter of a node, the size of a new service is unknown,
and nothing moves back to a node that was lost.
"""

import argparse
import asyncio
import copy
import json
import logging
import math
from collections import Counter
from itertools import accumulate
from random import Random
from statistics import mean

import structlog

from bench.scheduler.placement_history import (
    App,
    Change,
    Layout,
    Loss,
    Machine,
    Removal,
    RollingReboot,
    SwarmKitRule,
    machines_of,
    year,
)
from flota.manager.control.servicer import Control
from flota.manager.controllers.reboots.loop import Reboots
from flota.manager.eligibility.failures import FAILURES_COUNT_FOR
from flota.manager.operations.lookup import find
from flota.manager.store import Transaction
from flota.simulation.cluster import SimulatedCluster
from flota.simulation.virtual_time import run
from flota.specs.nodes.reboots import is_pending
from flota.v1.objects_pb2 import Task
from flota.v1.reboots_pb2 import NodeReboot, RebootNodesRequest, RebootRequest
from flota.v1.specs_pb2 import ServiceSpec
from flota.v1.types_pb2 import TaskState


class Flota(SimulatedCluster):
    """A simulated cluster that takes the changes of a year. Its leader is none of its nodes."""

    def __init__(self, machines: list[Machine], seed: int) -> None:
        super().__init__(seed)
        self._machines = machines
        self._node_ids: list[str] = []
        self._control = Control(self.store, self.clock, self.rng, list)
        self.reboots = Reboots(self.store, self.clock, self.rng, self._control.reboot_facts, self, self._boot)
        self.apps: dict[str, App] = {}
        self.moved: set[str] = set()

    async def add_machines(self) -> None:
        for machine in self._machines:
            self._node_ids += await self.add_nodes(1, memory=machine.memory, labels={"zone": [machine.zone]})
            await self._boot(self._node_ids[-1], RebootRequest())

    async def count_moves(self) -> None:
        """Runs until cancelled."""
        with self.store.watch("task") as changes:
            async for batch in changes:
                for task in (event.object for event in batch if isinstance(event.object, Task)):
                    has_moved = task.former_node_id not in ("", task.node_id)
                    if has_moved and task.status.state == TaskState.TASK_STATE_RUNNING:
                        self.moved.add(task.id)

    async def transfer_leadership(self) -> None:
        raise AssertionError("no node leads")

    async def _boot(self, node_id: str, request: RebootRequest) -> None:
        def change(tx: Transaction) -> None:
            node = copy.deepcopy(find(tx.nodes, "node", node_id))
            node.description.can_reboot = True
            node.description.boot_id = f"{request.boot_id}+"
            tx.update(node)

        await self.store.update(change)

    async def apply(self, change: Change) -> None:
        match change:
            case App():
                await self._deploy(change)
            case Removal(name):
                await self.store.update(lambda tx: tx.remove(find(tx.services, "service", name)))
                del self.apps[name]
            case Loss(machine):
                await self.fail([self._node_ids[machine]])
                await self.settle()
                await self.revive([self._node_ids[machine]])
                await asyncio.sleep(FAILURES_COUNT_FOR)
            case RollingReboot():
                await self._control.RebootNodes(RebootNodesRequest(node_ids=self._node_ids), None)
                with self.store.watch("node") as changes:
                    while any(map(is_pending, self.store.nodes)):
                        await changes.next()
                assert all(node.reboot.phase == NodeReboot.PHASE_DONE for node in self.store.nodes)
        _, is_calm = await self.settle()
        assert is_calm
        self._report_usage()

    async def _deploy(self, app: App) -> None:
        def configure(spec: ServiceSpec) -> None:
            spec.annotations.name = app.name
            spec.replicated.replicas = app.replicas
            spec.task.container.image = f"app:{app.version}"

        def update(tx: Transaction) -> None:
            service = copy.deepcopy(find(tx.services, "service", app.name))
            configure(service.spec)
            service.spec_version.index = self.store.index + 1
            service.ClearField("update_status")
            tx.update(service)

        if app.name in self.apps:
            await self.store.update(update)
        else:
            spec = ServiceSpec()
            spec.task.placement.preferences.add().spread.descriptor = "node.labels.zone"
            configure(spec)
            await self.create([spec])
        self.apps[app.name] = app

    def _report_usage(self) -> None:
        used: dict[str, list[tuple[str, int]]] = {node_id: [] for node_id in self._node_ids}
        for task in self.wanted():
            used[task.node_id].append((task.service_id, self.apps[task.service_annotations.name].memory))
        for machine, (node_id, tasks) in zip(self._machines, used.items(), strict=True):
            available = machine.memory - sum(size for _, size in tasks)
            self.store.memory_usage.report(node_id, machine.memory, available, tasks, self.clock.now())

    @property
    def layout(self) -> Layout:
        layout: Layout = {}
        for task in self.wanted():
            layout.setdefault(task.service_annotations.name, []).append(self._node_ids.index(task.node_id))
        return layout


class Figures:
    """Judges the layouts of one scheduler. `domains` has each machine's zone, or its number if there are no zones."""

    def __init__(self, machines: list[Machine], domains: list[str]) -> None:
        self._machines = machines
        self._domains = domains
        self._exposed: set[str] = set()
        self.exposures = 0
        self.samples: list[tuple[float, float, float]] = []

    def judge(self, layout: Layout, apps: dict[str, App], *, is_planned: bool) -> None:
        assert {name: len(tasks) for name, tasks in layout.items()} == {
            name: app.replicas for name, app in apps.items()
        }
        domains = {name: {self._domains[machine] for machine in tasks} for name, tasks in layout.items()}
        confined = {name: min(used) for name, used in domains.items() if len(used) == 1}
        exposed = {name for name in confined if apps[name].replicas > 1}
        if is_planned:
            self.exposures += len(exposed - self._exposed)
        self._exposed = exposed
        shares = [0.0] * len(self._machines)
        for name, tasks in layout.items():
            for machine in tasks:
                shares[machine] += apps[name].memory / self._machines[machine].memory
        stopped = max(Counter(confined.values()).values(), default=0)
        replicated = max(Counter(confined[name] for name in exposed).values(), default=0)
        self.samples.append((stopped, replicated, 100 * max(shares)))

    def bound(self, apps: dict[str, App]) -> None:
        singles = sum(app.replicas == 1 for app in apps.values())
        sizes = Counter[str]()
        for machine, domain in zip(self._machines, self._domains, strict=True):
            sizes[domain] += machine.memory
        fullest = 0.0
        # However a service is spread evenly, the `count` smallest domains get at least these tasks.
        for count, memory in enumerate(accumulate(sorted(sizes.values())), 1):
            used = 0
            for app in apps.values():
                each, rest = divmod(app.replicas, len(sizes))
                used += app.memory * (count * each + max(0, rest - (len(sizes) - count)))
            fullest = max(fullest, used / memory)
        self.samples.append((math.ceil(singles / len(sizes)), 0, 100 * fullest))


async def measure(nodes: int, zones: int, seed: int) -> dict[str, list[float]]:
    """Return one row of the table."""
    machines = machines_of(nodes, zones)
    domains = [machine.zone if zones > 1 else str(number) for number, machine in enumerate(machines)]
    flota, swarmkit = Flota(machines, seed), SwarmKitRule(machines, Random(seed))
    ours, theirs, bound = (Figures(machines, domains) for _ in range(3))
    async with flota.alive(), asyncio.TaskGroup() as group:
        await flota.add_machines()
        loops = [group.create_task(flota.reboots.run()), group.create_task(flota.count_moves())]
        for changes in year(machines, Random(seed)):
            for change in changes:
                await flota.apply(change)
                swarmkit.apply(change)
            is_planned = not isinstance(changes[-1], Loss)
            ours.judge(flota.layout, flota.apps, is_planned=is_planned)
            theirs.judge(swarmkit.layout, flota.apps, is_planned=is_planned)
            bound.bound(flota.apps)
        for loop in loops:
            loop.cancel()
    row = {
        name: [round(mean(sample[column] for sample in figures.samples), 1) for figures in (ours, theirs, bound)]
        for column, name in enumerate(("stopped", "replicated", "fullest_%"))
    }
    return row | {"exposed": [ours.exposures, theirs.exposures, 0], "moved": [len(flota.moved), swarmkit.moved]}


def main() -> None:
    parser = argparse.ArgumentParser(description="How well tasks are placed: flota / SwarmKit's rule / lower bound.")
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 10, 50])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="one line of JSON for each row")
    arguments = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    for nodes in arguments.nodes:
        for zones in (1, min(3, nodes - 1)):
            row = run(measure(nodes, zones, arguments.seed))
            cells = (f"{name} {' / '.join(f'{value:g}' for value in values)}" for name, values in row.items())
            text = f"nodes {nodes}   zones {zones}   {'   '.join(cells)}"
            print(json.dumps({"nodes": nodes, "zones": zones} | row) if arguments.json else text, flush=True)


if __name__ == "__main__":
    main()
