"""cgroup v1 and v2 handling, on a simulated tree of plain files."""

import os
import signal
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from flota.v1.objects_pb2 import Task
from flota.worker.runtime.cgroups import cgroups as cgroups_module
from flota.worker.runtime.cgroups.cgroups import Cgroups
from flota.worker.runtime.machine import Machine, with_swap_known

V2 = Machine("/machine/flota", True, True, "", frozenset(), {}, True)
V1 = replace(V2, unified_cgroups=False)
FILES = {
    "": (
        "cgroup.procs",
        "cgroup.controllers",
        "cgroup.subtree_control",
        "cgroup.kill",
        "cpu.weight",
        "io.weight",
        "io.bfq.weight",
        "memory.low",
        "memory.events",
    ),
    "cpu,cpuacct": ("cgroup.procs", "cpu.shares"),
    "blkio": ("cgroup.procs", "blkio.bfq.weight"),
    "memory": ("cgroup.procs", "memory.oom_control"),
    "pids": ("cgroup.procs", "pids.max"),
    "systemd": ("cgroup.procs",),
}


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A fake /sys/fs/cgroup. mkdir creates a group's control files, and rmdir removes them."""
    mkdir, rmdir = Path.mkdir, os.rmdir

    def made(self: Path, mode: int = 0o777, parents: bool = False, exist_ok: bool = False) -> None:
        if parents and not self.parent.exists():
            made(self.parent, parents=True)
        mkdir(self, mode, exist_ok=exist_ok)
        kind = self.relative_to(tmp_path).parts[0]
        for name in FILES.get(kind, FILES[""]):
            (self / name).touch()

    def gone(path: str | Path) -> None:
        for file in Path(path).glob("*"):
            if file.is_file():
                file.unlink()
        rmdir(path)

    monkeypatch.setattr(Path, "mkdir", made)
    monkeypatch.setattr(os, "rmdir", gone)
    return tmp_path


@pytest.fixture
def group(kernel: Path) -> Callable[[str], Path]:
    """A function that creates a container's cgroup, as crun does."""

    def make(place: str) -> Path:
        (kernel / place).mkdir(parents=True)
        return kernel / place

    return make


def test_prepare_enables_all_controllers_down_to_the_parent_group(
    kernel: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    given: list[tuple[str, str]] = []

    def write(file: Path, text: str) -> None:
        if file.name == "cgroup.subtree_control":
            given.append((str(file.parent.relative_to(kernel)), text))

    monkeypatch.setattr(cgroups_module, "_write", write)
    (kernel / "machine/flota").mkdir(parents=True)
    for group in (kernel, kernel / "machine", kernel / "machine/flota"):
        (group / "cgroup.controllers").write_text("cpuset cpu io memory pids\n")
    Cgroups(V2, kernel).prepare()
    words = ["+cpuset", "+cpu", "+io", "+memory", "+pids"]
    assert given == [(group, word) for group in (".", "machine", "machine/flota") for word in words]


def test_containers_get_half_the_default_weight_on_v2(kernel: Path) -> None:
    (kernel / "machine").mkdir()
    (kernel / "machine/cgroup.controllers").write_text("cpu io\n")
    cgroups = Cgroups(V2, kernel)
    cgroups.prepare()
    parent = kernel / "machine/flota"
    assert ((parent / "cpu.weight").read_text(), (parent / "io.weight").read_text()) == ("50", "default 50")
    # Controllers are enabled one per write, because the kernel applies a list all or nothing. The fake file shows the
    # last write.
    assert (kernel / "machine/cgroup.subtree_control").read_text().startswith("+io")
    assert (kernel / "machine/flota-monitors/cpu.weight").read_text() == "50"
    (parent / "cpu.weight").write_text("700")
    cgroups.prepare()
    assert (parent / "cpu.weight").read_text() == "700", "what somebody has set stays"
    cgroups.close()
    assert not parent.exists()


def test_containers_get_half_the_default_weight_on_v1(kernel: Path) -> None:
    for hierarchy in FILES:
        if hierarchy:
            (kernel / hierarchy).mkdir()
    (kernel / "cpu").symlink_to("cpu,cpuacct")
    Cgroups(V1, kernel).prepare()
    assert (kernel / "cpu/machine/flota/cpu.shares").read_text() == "512"
    assert (kernel / "blkio/machine/flota/blkio.bfq.weight").read_text() == "50"
    monitors = {path.resolve().relative_to(kernel).parts[0] for path in kernel.glob("*/machine/flota/monitors")}
    # Monitors have their own groups, so the daemon's limits do not apply and systemd does not stop them with the
    # daemon.
    assert sorted(monitors) == ["cpu,cpuacct", "pids", "systemd"]
    # The containers' memory limit does not apply to the monitors either.
    assert (kernel / "memory/machine/flota-monitors").is_dir()
    assert (kernel / "memory/machine/flota").is_dir()


def test_members_includes_the_processes_of_nested_groups(kernel: Path, group: Callable[[str], Path]) -> None:
    (group("machine/flota/c") / "cgroup.procs").write_text("1\n2\n")
    (group("machine/flota/c/inner") / "cgroup.procs").write_text("3\n")
    (group("machine/flota/other") / "cgroup.procs").write_text("4\n")
    assert Cgroups(V2, kernel).members("c") == {1, 2, 3}
    assert Cgroups(V2, kernel).members("gone") == set()


def test_kill_uses_cgroup_kill_or_else_signals_each_process(kernel: Path, group: Callable[[str], Path]) -> None:
    there = group("machine/flota/c")
    cgroups = Cgroups(V2, kernel)
    with subprocess.Popen(["sleep", "1000"]) as process:
        (there / "cgroup.procs").write_text(f"{process.pid}\n")
        cgroups.kill("c")
        assert (there / "cgroup.kill").read_text() == "1"
        assert process.poll() is None
        (there / "cgroup.kill").unlink()
        cgroups.kill("c")
        assert process.wait(10) == -signal.SIGKILL
    cgroups.kill("gone")


def test_remove_also_removes_nested_groups(kernel: Path, group: Callable[[str], Path]) -> None:
    group("machine/flota/c/one/two")
    cgroups = Cgroups(V2, kernel)
    assert cgroups.remove("gone")
    assert cgroups.remove("c")
    assert not (kernel / "machine/flota/c").exists()


def test_swap_accounting_is_detected_from_flotas_own_group(kernel: Path) -> None:
    """The v2 root group has no limit files, and without systemd flota's group may be the only other group."""
    fresh = replace(V2, swap_accounting=False)
    assert not with_swap_known(fresh, kernel).swap_accounting
    (kernel / "machine/flota").mkdir(parents=True)
    assert not with_swap_known(fresh, kernel).swap_accounting, "a kernel that does not count it"
    (kernel / "machine/flota/memory.swap.max").touch()
    assert with_swap_known(fresh, kernel).swap_accounting
    assert not with_swap_known(replace(V1, swap_accounting=False), kernel).swap_accounting


def test_controllers_that_containers_cannot_have_are_named(kernel: Path, group: Callable[[str], Path]) -> None:
    (group("machine/flota") / "cgroup.subtree_control").write_text("cpu io pids\n")
    assert Cgroups(V2, kernel).missing_controllers() == ["memory"]


def task_of_shop(id: str, cpus: float = 0, memory: int = 0) -> Task:
    task = Task(id=id, service_annotations={"name": "shop"}, in_stack_cgroup=True)
    task.spec.resources.reservations.nano_cpus = int(cpus * 1e9)
    task.spec.resources.reservations.memory_bytes = memory
    return task


@pytest.mark.parametrize(("cpus", "weight", "bfq"), [(0, 100, 100), (0.25, 150, 150), (64, 10_000, 1000)])
def test_reservations_set_the_weight_and_the_memory_protection_of_a_stack(
    kernel: Path, group: Callable[[str], Path], cpus: float, weight: int, bfq: int
) -> None:
    cgroups, stack = Cgroups(V2, kernel), group("machine/flota/stack-shop")
    tasks = [task_of_shop(id, cpus, 4096) for id in ("a", "b", "ended")]
    for task in tasks:
        cgroups.add(task, 77)
    cgroups.apply_shares(tasks[:2])
    found = [(stack / name).read_text() for name in ("cpu.weight", "io.weight", "io.bfq.weight", "memory.low")]
    assert found == [str(weight), f"default {weight}", str(bfq), "8192"]


def test_a_stacks_group_stays_for_a_container_that_is_being_created(kernel: Path, group: Callable[[str], Path]) -> None:
    cgroups, stack = Cgroups(V2, kernel), group("machine/flota/stack-shop/old").parent
    group("machine/flota/stack-unused/unknown")
    cgroups.adopt({"old"})
    cgroups.add(task_of_shop("new"), 77)
    assert cgroups.remove("old")
    cgroups.prepare()
    assert stack.exists()
    assert cgroups.remove("new")
    assert cgroups.remove_if_unused("stack-shop")
    assert not list(kernel.rglob("stack-*"))
