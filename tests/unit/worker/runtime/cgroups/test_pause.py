"""Pausing on cgroup v2, where crun returns before the kernel has frozen all processes."""

import asyncio
from pathlib import Path

import pytest

from flota.worker.runtime.cgroups import pause
from flota.worker.runtime.cgroups.cgroups import Cgroups
from flota.worker.runtime.cgroups.pause import Freezer
from flota.worker.runtime.container import ContainerError
from flota.worker.runtime.execution.oci import Program
from flota.worker.runtime.machine import Machine

V2 = Machine("/flota", True, True, "", frozenset(), {}, True)


class Told(Program):
    """A fake OCI runtime that records its arguments and succeeds immediately."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.name = "crun"
        self._said = directory / "said"

    def arguments(self, *arguments: str) -> list[str]:
        return ["sh", "-c", f"echo {' '.join(arguments)} >> {self._said}"]

    def said(self) -> list[str]:
        return self._said.read_text().split() if self._said.exists() else []


class Kernel:
    """The cgroup.events file of container c."""

    def __init__(self, directory: Path) -> None:
        self._events = directory / "cgroup/flota/c/cgroup.events"
        self._events.parent.mkdir(parents=True)
        self.says("frozen 0")

    def says(self, word: str) -> None:
        self._events.write_text(f"populated 1\n{word}\n")

    def forgets(self) -> None:
        self._events.unlink()


@pytest.fixture
def kernel(tmp_path: Path) -> Kernel:
    return Kernel(tmp_path)


@pytest.fixture
def told(tmp_path: Path) -> Told:
    return Told(tmp_path)


@pytest.fixture
def freezer(told: Told, tmp_path: Path) -> Freezer:
    return Freezer(told, Cgroups(V2, tmp_path / "cgroup"))


async def test_freeze_returns_only_when_the_kernel_reports_frozen(freezer: Freezer, kernel: Kernel, told: Told) -> None:
    pausing = asyncio.create_task(freezer.freeze("c"))
    async with asyncio.timeout(60):
        while True:
            if told.said():
                break
            await asyncio.sleep(0.005)
    assert not (await asyncio.wait([pausing], timeout=0.2))[0], "crun has said pause, the kernel has not said frozen"
    kernel.says("frozen 1")
    await asyncio.wait_for(pausing, 60)
    assert freezer.is_frozen("c")


async def test_a_freeze_that_times_out_resumes_the_container_and_fails(
    freezer: Freezer, kernel: Kernel, told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pause, "_STOP_LIMIT", 0.05)
    with pytest.raises(ContainerError, match="container c could not be paused"):
        await freezer.freeze("c")
    assert told.said() == ["pause", "c", "resume", "c"]
    assert not freezer.is_frozen("c")


async def test_freezing_does_not_wait_for_a_container_that_exits(freezer: Freezer, kernel: Kernel) -> None:
    kernel.forgets()
    await asyncio.wait_for(freezer.freeze("c"), 60)


async def test_a_hanging_runtime_raises_a_container_error(
    freezer: Freezer, kernel: Kernel, told: Told, monkeypatch: pytest.MonkeyPatch
) -> None:
    kernel.says("frozen 1")
    await freezer.freeze("c")
    monkeypatch.setattr(pause, "_RUN_LIMIT", 0.01)
    monkeypatch.setattr(told, "arguments", lambda *_: ["sleep", "5"])
    with pytest.raises(ContainerError, match="crun could not resume container c"):
        await freezer.thaw("c")
