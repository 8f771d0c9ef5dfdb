"""The cost of listing problems in a large swarm: `python -m bench.manager.problems --services 5000 --nodes 1000`.

This process runs the real store, the leader's problem loop and the Control service on a unix socket. Nodes and tasks
exist only in the store. The installed `flota` command is timed from start to exit, so the machine should be idle.
"""

import argparse
import asyncio
import logging
import resource
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from random import Random

import structlog

from flota.base.processes import programs
from flota.manager.clocks.clock import SteadyClock, SteadyTime
from flota.manager.control.servicer import Control
from flota.manager.problems.catalogue import SWARM_RULES
from flota.manager.raft.interface import MemberStatus
from flota.manager.store import LocalProposer, Store, Transaction
from flota.manager.store.schema import StoreObject
from flota.rpc.servers import local_server
from flota.specs.access.ownership import STACK
from flota.specs.defaults import with_defaults
from flota.specs.enums import settle_enums
from flota.specs.features import LEVEL
from flota.v1.control_pb2_grpc import add_ControlServicer_to_server
from flota.v1.objects_pb2 import Cluster, Node, Service, Task
from flota.v1.types_pb2 import NodeRole, NodeState, TaskState

_REPLICAS, _SERVICES_PER_STACK, _RUNS = 3, 10, 9
_RUNNING = TaskState.TASK_STATE_RUNNING


class ShiftedClock(SteadyClock):
    """The machine's clock plus an offset in seconds."""

    offset = 0.0

    def now(self) -> SteadyTime:
        return SteadyTime(super().now() + self.offset)


def objects(services: int, nodes: int, failing: int) -> Iterator[StoreObject]:
    """Yield the swarm's objects. Every tenth service has a route. The first `failing` services lack a replica."""
    yield Cluster(id="swarm", feature_level=LEVEL)
    for number in range(nodes):
        node = Node(id=f"node{number}", role=NodeRole.NODE_ROLE_WORKER if number else NodeRole.NODE_ROLE_MANAGER)
        node.description.hostname, node.status.state = node.id, NodeState.NODE_STATE_READY
        yield node
    for number in range(services):
        service = Service(id=f"service{number}")
        spec = service.spec
        spec.annotations.name, spec.replicated.replicas = service.id, _REPLICAS
        spec.annotations.labels[STACK] = f"stack{number // _SERVICES_PER_STACK}"
        spec.task.container.image = f"registry.example.com/app{number}:1"
        spec.task.container.env.extend(f"SETTING_{index}=value" for index in range(10))
        if number % 10 == 0:
            spec.routes.add(host=f"app{number}.example.com")
        spec.CopyFrom(with_defaults(spec))
        yield service
        for slot in range(1, _REPLICAS + (number >= failing)):
            task = Task(id=f"{service.id}.{slot}", service_id=service.id, slot=slot, spec=spec.task)
            task.node_id = f"node{(number * _REPLICAS + slot) % nodes}"
            task.desired_state = task.status.state = _RUNNING
            yield task


async def longest_block(longest: list[float]) -> None:
    """Record the highest CPU time of one event loop iteration in `longest[0]`."""
    while True:
        before = time.thread_time()
        await asyncio.sleep(0)
        longest[0] = max(longest[0], time.thread_time() - before)


async def command(host: str, words: list[str], expected: str) -> str:
    """Time several runs of a command, whose output must contain `expected`."""

    def clocks() -> tuple[float, ...]:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return time.monotonic(), children.ru_utime + children.ru_stime, time.process_time()

    runs = []
    for _ in range(_RUNS):
        before = clocks()
        done = await programs.run([str(Path(sys.executable).with_name("flota")), "-H", host, *words], timeout=60)
        runs.append([after - earlier for earlier, after in zip(before, clocks(), strict=True)])
        if expected not in done.output:
            raise SystemExit(f"flota {' '.join(words)} did not print {expected!r}: {done}")
    wall, client, leader = (statistics.median(column) for column in zip(*runs, strict=True))
    return (
        f"{wall:.2f} s of wall time (median of {_RUNS}; slowest {max(run[0] for run in runs):.2f} s); "
        f"processor time {client:.2f} s in the command, {leader:.2f} s in the leader"
    )


def create(obj: StoreObject, tx: Transaction) -> None:
    tx.create(obj)


async def measure(flags: argparse.Namespace, socket: Path) -> None:
    store, clock = Store(), ShiftedClock()
    LocalProposer(store)
    await store.batch(partial(create, obj) for obj in objects(flags.services, flags.nodes, flags.failing))
    members = [MemberStatus(1, "node0", "10.0.0.1:2377", voter=True, leader=True, reachable=True)]
    control = Control(store, clock, Random(1), lambda: members)
    problems, longest = control.problems, [0.0]

    observer = asyncio.create_task(longest_block(longest))
    began = time.process_time()
    listed = await problems.current()
    observer.cancel()
    print(f"first list: {len(listed.problems)} problems in {time.process_time() - began:.2f} s")
    print(f"longest block of the event loop: {longest[0] * 1000:.0f} ms")

    with store.watch("problem") as changes:
        loop = asyncio.create_task(problems.run())
        while len(store.problems) < len(listed.problems):
            await changes.next()
    # Every periodic rule is now due, even the hourly ones, so a short measurement gives an upper bound.
    clock.offset = max(rule.every for rule in SWARM_RULES)
    began = time.process_time()
    await asyncio.sleep(flags.seconds)
    print(f"idle: at most {100 * (time.process_time() - began) / flags.seconds:.2f} % of a core")

    server = local_server(socket)
    add_ControlServicer_to_server(control, server)
    await server.start()
    try:
        for words, expected in ((["status"], f"{flags.services}, with"), (["status", "--check"], "FLOTA ")):
            print(f"flota {' '.join(words)}: {await command(f'unix://{socket}', words, expected)}")
    finally:
        loop.cancel()
        await server.stop(None)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--services", type=int, default=5000)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--failing", type=int, default=100, help="services that lack a replica")
    parser.add_argument("--seconds", type=float, default=30, help="duration of the idle measurement")
    settle_enums()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))
    with tempfile.TemporaryDirectory() as folder:
        asyncio.run(measure(parser.parse_args(), Path(folder) / "manager.sock"))


if __name__ == "__main__":
    main()
