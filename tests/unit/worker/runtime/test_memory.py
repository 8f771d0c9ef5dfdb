"""The containers' common memory limit and their OOM order, on plain files in the formats of cgroup v1 and v2."""

import asyncio
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from flota.base.background import cancel
from flota.specs.nodes.node_memory import system_reserve
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount, NodePressure
from flota.worker.agent.node_pressure import Gauge
from flota.worker.host import memory
from flota.worker.host.memory import MemoryGuard
from flota.worker.runtime.cgroups.memory_groups import MemoryGroups, Shortage
from tests.simulation.scenes import on_virtual_time
from tests.unit.worker.runtime.bundles import MACHINE

MIB, GIB = 1 << 20, 1 << 30


class Kernel:
    """The memory controller's files."""

    def __init__(self, root: Path, unified: bool) -> None:
        self.root, self.unified = root, unified
        self.parent = root / ("containers" if unified else "memory/containers")
        self.limit_file = "memory.max" if unified else "memory.limit_in_bytes"
        self.machine = replace(MACHINE, cgroup_parent="/containers", unified_cgroups=unified)
        self.groups = MemoryGroups(self.machine, str, root / "record", root)
        self.use("", 0)

    def use(self, name: str, anonymous: int, cache: int = 0, dirty: int = 0) -> Path:
        group = self.parent / name
        if not group.exists():
            group.mkdir(parents=True)
            (group / self.limit_file).write_text("max\n" if self.unified else "9223372036854771712\n")
            if self.unified:
                (group / "memory.low").write_text("0\n")
        (group / ("memory.current" if self.unified else "memory.usage_in_bytes")).write_text(f"{anonymous + cache}\n")
        lines = "inactive_file {}\nfile_dirty {}\n" if self.unified else "total_inactive_file {}\ntotal_dirty {}\n"
        (group / "memory.stat").write_text(lines.format(cache, dirty))
        return group

    @property
    def limit(self) -> int | None:
        text = (self.parent / self.limit_file).read_text().strip()
        return None if text == "max" or int(text) > 1 << 60 else int(text)


@pytest.fixture(params=["v1", "v2"])
def kernel(request: pytest.FixtureRequest, tmp_path: Path) -> Kernel:
    return Kernel(tmp_path, request.param == "v2")


def task(name: str, reserved: int = 0, volume: str = "", slot: int = 1, given: int = 0) -> Task:
    made = Task(id=name, service_id="s", slot=slot)
    made.service_annotations.name = name
    made.spec.resources.reservations.memory_bytes = reserved
    made.spec.container.oom_score_adj = given
    if volume:
        made.spec.container.mounts.add(type=Mount.TYPE_VOLUME, source=volume, target="/data")
    return made


@pytest.mark.parametrize(("total", "worker"), [(512, 102), (2048, 232), (16384, 519), (1 << 20, 1024)])
def test_the_reserve_grows_with_the_machine_and_is_twice_as_large_on_a_manager(total: int, worker: int) -> None:
    assert system_reserve(total * MIB, is_manager=False) == worker * MIB
    assert system_reserve(total * MIB, is_manager=True) == 2 * worker * MIB


def test_the_limit_follows_the_role_and_reservations_are_protected(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(memory, "total_memory", lambda: 2 * GIB)
    guard = MemoryGuard(kernel.groups, list, bool)
    for is_manager, reserve in ((False, 232), (True, 464), (False, 232)):
        guard.adjust([task("a", 100 * MIB), task("b", 28 * MIB), task("c")], is_manager=is_manager)
        assert kernel.limit == 2 * GIB - reserve * MIB
    if kernel.unified:
        assert (kernel.parent / "memory.low").read_text() == str(128 * MIB)
    else:
        assert not (kernel.parent / "memory.low").exists()


def test_no_limit_is_set_below_the_containers_current_usage(kernel: Kernel) -> None:
    for anonymous, dirty in ((2 * GIB, 0), (GIB - MIB, 0), (100 * MIB, GIB)):
        kernel.use("", anonymous, cache=GIB, dirty=dirty)
        assert not kernel.groups.limit_all(GIB)
        assert kernel.limit is None
    kernel.use("", 100 * MIB, cache=2 * GIB)
    assert kernel.groups.limit_all(GIB)
    assert kernel.limit == GIB


def test_the_common_limit_covers_swap(kernel: Kernel, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(memory, "total_memory", lambda: 2 * GIB)
    file = kernel.parent / ("memory.swap.max" if kernel.unified else "memory.memsw.limit_in_bytes")
    file.write_text((kernel.parent / kernel.limit_file).read_text())
    limited, guard = task("limited"), MemoryGuard(kernel.groups, list, bool)
    limited.spec.resources.limits.memory_bytes = 100 * MIB
    for tasks, used, swap in (([task("a")], 0, 0), ([limited], 0, 100), ([limited], 1800, 16), ([limited], 1816, 0)):
        kernel.use("", used * MIB)
        guard.adjust(tasks, is_manager=False)
        assert int(file.read_text()) == (swap if kernel.unified else 1816) * MIB


def test_no_swap_limit_is_set_while_containers_depend_on_their_swap(tmp_path: Path) -> None:
    kernel = Kernel(tmp_path, unified=True)
    (kernel.use("", 600 * MIB) / "memory.swap.max").write_text("max\n")
    for swapped, limit in ((600, "max\n"), (100, "0")):
        (kernel.parent / "memory.swap.current").write_text(str(swapped * MIB))
        kernel.groups.limit_swap(GIB, 0)
        assert (kernel.parent / "memory.swap.max").read_text() == limit


def test_an_administrators_lower_limit_is_kept(kernel: Kernel) -> None:
    kernel.groups.limit_all(GIB)
    (kernel.parent / kernel.limit_file).write_text(str(300 * MIB))
    kernel.groups.limit_all(GIB)
    assert kernel.limit == 300 * MIB


def test_a_group_that_contains_flota_itself_is_never_limited(kernel: Kernel) -> None:
    top = kernel.use("..", 0) / kernel.limit_file
    top.write_text("max")
    MemoryGroups(replace(kernel.machine, cgroup_parent="/"), str, kernel.root / "record", kernel.root).limit_all(GIB)
    assert top.read_text() == "max"


def test_containers_near_their_common_limit_are_memory_pressure(kernel: Kernel) -> None:
    gauge = Gauge(lambda: None, proc=kernel.root, containers_memory=kernel.groups.left_and_limit)
    kernel.groups.limit_all(200 * MIB)
    for used, is_short in ((100, False), (195, True), (100, False)):
        kernel.use("", used * MIB)
        gauge.poll()
        assert (NodePressure.NODE_PRESSURE_MEMORY in gauge.pressures) is is_short


@pytest.mark.parametrize(
    ("kills", "limit", "reached", "shortage"),
    [
        (0, 64 * MIB, True, None),
        (1, 64 * MIB, True, Shortage.OWN_LIMIT),
        (1, 64 * MIB, False, Shortage.NODE),
        (2, 0, False, Shortage.NODE),
    ],
)
def test_an_oom_kill_is_attributed_to_the_containers_limit_or_the_node(
    kernel: Kernel, kills: int, limit: int, reached: bool, shortage: Shortage | None
) -> None:
    group = kernel.use("c", 0)
    if limit:
        (group / kernel.limit_file).write_text(f"{limit}\n")
    if kernel.unified:
        (group / "memory.events").write_text(f"low 0\nhigh 0\nmax 9\noom {reached:d}\noom_kill {kills}\n")
    else:
        (group / "memory.oom_control").write_text(f"oom_kill_disable 0\nunder_oom 0\noom_kill {kills}\n")
        (group / "memory.max_usage_in_bytes").write_text(f"{limit if reached else 30 * MIB}\n")
    assert kernel.groups.shortage("c") is shortage
    assert kernel.groups.shortage("gone") is None


@pytest.fixture
def process() -> Iterator[int]:
    if Path("/proc/self/oom_score_adj").read_text().strip() != "0":
        pytest.skip("this process may be unable to give a score of 0")
    with subprocess.Popen(["sleep", "1000"]) as child:
        yield child.pid
        child.kill()


def test_the_oom_score_follows_a_containers_current_usage(kernel: Kernel, process: int) -> None:
    guard = MemoryGuard(kernel.groups, list, bool)

    def score(used: int, *tasks: Task, cache: int = 0) -> int:
        (kernel.use("a", used * MIB, cache * MIB) / "cgroup.procs").write_text(f"{process}\n")
        guard.adjust(tasks, is_manager=False)
        return int(Path(f"/proc/{process}/oom_score_adj").read_text())

    assert score(1, task("a")) == 1000
    assert score(90, task("a", 100 * MIB), cache=500) == 50
    assert score(110, task("a", 100 * MIB)) == 1000
    assert score(110, task("a", 100 * MIB, "data")) == 550
    assert score(90, task("a", 100 * MIB, "data")) == 0
    assert score(90, task("a", 100 * MIB, "data"), task("b", 0, "data", slot=2)) == 50
    assert score(90, task("a", 100 * MIB, "d{{.Task.Slot}}"), task("b", 0, "d{{.Task.Slot}}", slot=2)) == 0
    assert score(110, task("a", given=-7)) == 0, "a negative score is left alone"
    assert score(110, task("a", given=7)) == 1000
    assert score(90, task("a", 100 * MIB, given=300)) == 300
    assert score(110, task("a", 100 * MIB, given=300)) == 1000


def test_the_largest_user_is_the_one_furthest_above_its_reservation(kernel: Kernel) -> None:
    tasks = [task("db", GIB), task("web")]
    kernel.use("db", 900 * MIB)
    guard = MemoryGuard(kernel.groups, lambda: tasks, bool)
    assert guard.largest_user() == ""
    kernel.use("web", 300 * MIB)
    assert guard.largest_user() == "web.1 uses 300MiB"
    kernel.groups.limit_all(2 * GIB)
    assert guard.largest_user() == "web.1 uses 300MiB"
    kernel.use("web", 10 * MIB)
    assert guard.largest_user() == ""


@pytest.mark.parametrize(("reserved", "checks"), [(0, 20), (GIB, 60)])
@on_virtual_time
async def test_the_guard_checks_each_second_only_if_usage_matters_and_follows_a_change_at_once(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch, reserved: int, checks: int
) -> None:
    calls, tasks, node = [], [task("web", reserved)], SimpleNamespace(memory=8 * GIB, is_manager=False)

    async def at_once(function, *arguments, **options):
        calls.append(function(*arguments, **options))

    monkeypatch.setattr(asyncio, "to_thread", at_once)
    monkeypatch.setattr(memory, "time", SimpleNamespace(monotonic=asyncio.get_running_loop().time))
    kernel.use("web", MIB)
    monkeypatch.setattr(memory, "total_memory", lambda: node.memory)
    running = asyncio.create_task(MemoryGuard(kernel.groups, tasks.copy, lambda: node.is_manager).run())
    await asyncio.sleep(10.5)
    calls.clear()
    await asyncio.sleep(60)
    assert len(calls) <= checks
    assert len(calls) >= checks * 0.75
    for change in (lambda: setattr(node, "memory", 4 * GIB), lambda: setattr(node, "is_manager", True), tasks.clear):
        calls.clear()
        change()
        await asyncio.sleep(1)
        assert calls
    await cancel(running)
