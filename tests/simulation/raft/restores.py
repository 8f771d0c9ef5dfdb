"""The real driver on disks that are restored from snapshots or turn read-only.

    python -m tests.simulation.raft.restores FIRST [END]

Restores break Raft's invariants, so the run is judged by the rows that clients wrote. In the end all managers have the
same rows, and each acknowledged row that a surviving disk held as committed is still on a disk. Every third seed
restores one manager at a time, as the manual says; then the swarm loses no row, and never needs an operator.
"""

import asyncio
import errno
import itertools
import json
import os
import shutil
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

import pytest
import structlog

from flota.base.background import cancel
from flota.manager.raft.rejoin import until_rejoined
from flota.manager.raft.storage import Storage
from flota.rpc.errors import FlotaError
from flota.v1.raft_pb2 import Entry
from tests.simulation.raft.driven import DrivenWorld, live
from tests.simulation.raft.machine import Registers
from tests.simulation.raft.seeds import directory_in_memory
from tests.simulation.seed_runs import check_seeds, prepare_process

STEPS, CALM = 10, 40.0


class _NoInvariants:
    def __getattr__(self, name):
        return vars(self).setdefault(name, lambda *arguments: None)


class RestoredWorld(DrivenWorld):
    has_restores = True

    def __init__(self, seed, directory):
        super().__init__(seed, directory)
        self.invariants = _NoInvariants()
        self.follows_manual = seed % 3 == 0
        self.rows = set()
        self.needed_operator = False
        self._numbers = itertools.count()
        self._rejoining = {}
        self._read_only = set()
        self._snapshots = {}

    def born(self, node):
        return 1

    async def start(self, name, join=None, **options):
        await super().start(name, join, **options)
        self.nodes[name].finder.hint(self.names)
        self._rejoining[name] = asyncio.create_task(until_rejoined(self.nodes[name]))

    async def crash(self, name):
        if name in self.nodes:
            await cancel(self._rejoining.pop(name))
            await super().crash(name)
            self._read_only.discard(name)

    async def wait(self, seconds):
        """Let time pass, and restart the managers that have rejoined, as their daemons do."""
        await asyncio.sleep(seconds)
        for name, rejoining in list(self._rejoining.items()):
            if rejoining.done():
                rejoining.result()
                self.trace(f"{name} has rejoined")
                await self.crash(name)
                await self.start(name)

    async def write(self, count=1):
        """Write rows through every manager that claims to lead."""
        for node in [node for node in self.nodes.values() if node.is_leader]:
            with suppress(FlotaError, TimeoutError):
                for row in map(str, itertools.islice(self._numbers, count)):
                    async with asyncio.timeout(1):
                        await node.propose(json.dumps({"kind": "write", "key": row, "value": 1}).encode())
                    self.rows.add(row)

    def snapshot(self, *names):
        self.trace(f"snapshots of {names}")
        for name in names:
            self._snapshots[name] = _read_tree(self.directory / name)

    async def restore(self, *names):
        self.trace(f"{names} are restored")
        for name in names:
            await self.crash(name)
            _write_tree(self.directory / name, self._snapshots[name])
            self.disks.sync_tree(self.directory / name)
        if not self.follows_manual:
            self.rows = self.rows_on_disks(only_committed=True)

    def rows_on_disks(self, only_committed=False):
        """Those of `rows` that are on a disk."""
        missing = set(self.rows)
        for log in self.directory.glob("m*/**/log"):
            if not missing:
                break
            _write_tree(self.directory / "inspected", _read_tree(log.parent))
            (self.directory / "inspected/successor.json").unlink(missing_ok=True)
            storage, loaded = Storage.open(self.directory / "inspected")
            state = Registers()
            state.load(b"".join(storage.state()) if loaded.snapshot.index else b"")
            storage.close()
            for entry in loaded.entries:
                counts = entry.index <= loaded.hard_state.commit or not only_committed
                if counts and entry.type == Entry.TYPE_NORMAL and entry.data:
                    state.apply(entry.data)
            missing -= set(state.values)
        return self.rows - missing

    async def converges(self):
        """End all faults, and return whether all managers become voters of one leader, with its rows."""
        self.cut.clear()
        self._read_only.clear()
        for name in self.down():
            await self.start(name)
        for _ in range(int(CALM * 2)):
            await self.wait(0.5)
            if (leader := self.leader()) and all(self._follows(node, leader) for node in self.nodes.values()):
                assert len({state.dump() for state in self.states.values()}) == 1, "healthy managers have other rows"
                return True
        return False

    @staticmethod
    def _follows(node, leader):
        is_current = node.raft.leader == leader.id and node.raft.log.applied == leader.raft.log.last_index
        return is_current and node.id in leader.raft.conf.voters and not node.exclusion

    async def grow(self):
        """Start the group. The first manager's snapshot is from before the others joined."""
        for name in self.names:
            await self.start(name, join=None if name == "m1" else "m1")
            await self.nodes[name].wait_until_voter()
            await self.nodes[name].wait_for_leader()
            await self.write(2)
            self.snapshot(name)

    async def run(self):
        self.disks.before_sync = self._refuse_if_read_only
        await self.grow()
        if self.follows_manual or self.random.random() < 0.5:
            self.snapshot(*self.names)
        for _ in range(STEPS):
            await self.write(self.random.choice((1, 3, 15)))
            await self._fault()
            await self.wait(self.random.uniform(0.1, 2.5))
        has_converged = await self.converges()
        kept = set(self.states["m1"].values) if self.follows_manual else self.rows_on_disks()
        assert self.rows <= kept, f"rows {sorted(self.rows - kept)} are lost"
        if not has_converged:
            await self._force_new_cluster()
        for name in self.names:
            await self.crash(name)

    async def _fault(self):
        name = self.random.choice(self.names)
        several = self.random.sample(self.names, self.random.randint(1, len(self.names)))
        fault = self.random.choice(("snapshot", "restore", "restore", "read-only", "crash", "cut", "repair", "repair"))
        self.trace(f"{fault} {name}")
        match fault:
            case "snapshot":
                self.snapshot(*several)
            case "restore" if self.follows_manual:
                assert await self.converges(), "the managers do not converge"
                await self.restore(name)
                await self.wait(3)
                assert await self.converges(), f"{name} does not catch up"
            case "restore":
                await self.restore(*several)
                if self.random.random() < 0.5:
                    for other in self.names:
                        await self.crash(other)
                for restored in several:
                    await self.start(restored)
            case "read-only" if name in self.nodes:
                self._read_only.add(name)
            case "crash":
                await self.crash(name)
            case "cut":
                self.cut = {pair for other in self.names for pair in ((name, other), (other, name))}
            case "repair":
                self.cut.clear()
                self._read_only.clear()
                for stopped in self.down():
                    await self.start(stopped)

    def _refuse_if_read_only(self, descriptor):
        if self._read_only and self._read_only.intersection(Path(f"/proc/self/fd/{descriptor}").readlink().parts):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))

    async def _force_new_cluster(self):
        """No history has a quorum. Follow the printed advice."""
        for name, node in self.nodes.items():
            self.trace(f"{name}: {node.raft.role}, {len(node.members)} members; {node.exclusion[:30]}")
        assert not self.follows_manual, "the managers do not converge"
        assert self.leader() is None, "a manager does not catch up with a leader"
        self.needed_operator = True
        chosen = max(self.names, key=lambda name: self.nodes[name].raft.log.last_index)
        for name in self.names:
            await self.crash(name)
        await self.start(chosen, force_new_cluster=True)
        await self.nodes[chosen].wait_for_leader()
        for name in self.down():
            shutil.rmtree(self.directory / name)
            await self.start(name, join=chosen)
        assert await self.converges(), "the forced cluster does not converge"


def _read_tree(directory):
    return {
        entry.name: _read_tree(entry) if entry.is_dir() else Path(entry).read_bytes() for entry in os.scandir(directory)
    }


def _write_tree(directory, tree):
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    for name, content in tree.items():
        if isinstance(content, dict):
            _write_tree(directory / name, content)
        else:
            (directory / name).write_bytes(content)


def run_restores(seed, directory, story=RestoredWorld.run):
    """Run one seed. Raises AssertionError with the trace."""
    world = RestoredWorld(seed, directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("flota.manager.raft.disk_reserve._MAX_BYTES", 64 << 10)
        try:
            live(world, lambda: story(world), patch)
            assert not world.broken
        except Exception as error:
            raise AssertionError("\n".join([f"seed {seed}: {error!r} {world.broken}", *world.log[-60:]])) from error
    return world


def main(first, end=None):
    outcomes = Counter()

    def check(seed):
        with directory_in_memory() as directory:
            world = run_restores(seed, Path(directory))
        outcomes["rejoined"] += any("rejoined" in line for line in world.log)
        outcomes["forced"] += world.needed_operator

    prepare_process()
    # Managers log each conflict as an error.
    structlog.configure(processors=[], logger_factory=structlog.ReturnLoggerFactory())
    has_passed = check_seeds(range(first, end or first + 1), check)
    print(f"a manager rejoined in {outcomes['rejoined']} seeds, and {outcomes['forced']} needed a forced cluster")
    return not has_passed


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
