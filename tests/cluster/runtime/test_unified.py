"""cgroup v2 on a machine that uses v1: the runtime with a cgroup2 mounted at /sys/fs/cgroup.

That cgroup2 has no controllers, because the v1 hierarchies own them. So these tests cover membership, adoption by a new
worker, killing and removal. tests/unit/worker/runtime covers the controller settings.
"""

import asyncio
import shutil
from pathlib import Path

import pytest

from flota.worker.runtime import machine
from flota.worker.runtime.container import Exit, Phase
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.machine import CGROUPS
from flota.worker.runtime.runtime import Runtime
from flota.worker.runtime.security.capabilities import from_mask
from tests.cluster.runtime.world import RuntimeHost, eventually
from tests.needs import TOOLS, require


@pytest.fixture(scope="module", autouse=True)
def _unified(_mounts: None) -> None:
    """Mount cgroup2 in the module's private mount namespace."""
    if machine.inspect("/x", "").unified_cgroups:
        pytest.skip("this machine has cgroup v2 alone: every test here is about it")
    mounts.mount("cgroup2", CGROUPS, "cgroup2")


@pytest.fixture(autouse=True)
def _a_runtime_that_can(world: RuntimeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use runc without CAP_SYS_RESOURCE: crun needs it to raise a limit for cgroup v2 device rules."""
    if "CAP_SYS_RESOURCE" in _held():
        return
    require("runc")
    tools = world.directory / "tools"
    tools.mkdir()
    (tools / "runc").symlink_to(TOOLS["runc"])
    for name in ("conmon", "catatonit", "cp"):
        (tools / name).symlink_to(shutil.which(name) or "/nothing")
    monkeypatch.setenv("PATH", str(tools))


def _held() -> frozenset[str]:
    lines = dict(line.split(":\t") for line in Path("/proc/self/status").read_text().splitlines() if ":\t" in line)
    return from_mask(int(lines["CapEff"], 16))


def name_of(pid: int | str) -> str:
    """Return a process's name, or an empty string if it has exited."""
    try:
        return Path(f"/proc/{pid}/comm").read_text().strip()
    except OSError:
        return ""


async def test_the_container_lifecycle_on_cgroup_v2(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("sleep 1000 & trap 'exit 7' TERM; echo ready; wait")
    await runtime.create(container)
    group = CGROUPS / world.cgroup_parent[1:] / "stack-shop" / container.id
    assert group.is_dir()
    monitors = (CGROUPS / f"{world.cgroup_parent[1:]}-stack-monitors/stack-shop/cgroup.procs").read_text().split()
    assert list(map(name_of, monitors)) == ["conmon"]
    pid = (await runtime.launch(container.id)).pid
    await eventually(lambda: world.output(container) == ["ready"])
    members = await runtime.members(container.id)
    assert pid in members
    assert members == set(map(int, (group / "cgroup.procs").read_text().split()))
    assert len(members) >= 2
    done = await runtime.execute(container.id, ["/bin/sh", "-c", "cat /proc/self/cgroup; exit 3"], limit=60)
    assert (done.code, done.output.splitlines()[-1]) == (3, "0::/"), "it sees its group as the root"
    stats = (await runtime.usage([container.id]))[container.id]
    assert stats.cpu.total > 0
    await runtime.signal(container.id, 15)
    assert await runtime.wait(container.id) == Exit(7)
    await runtime.remove(container.id)
    assert not group.exists()


async def test_a_container_survives_a_worker_restart_and_remove_kills_all_its_processes(
    world: RuntimeHost, runtime: Runtime
) -> None:
    container = world.container("(trap '' TERM; sleep 1000) & (sleep 1000) & echo ready; sleep 1000")
    await runtime.create(container)
    pid = (await runtime.launch(container.id)).pid
    await eventually(lambda: world.output(container) == ["ready"])
    members = await runtime.members(container.id)
    await runtime.stop()
    again = world.runtime()
    await again.start()
    found = await again.adopt()
    assert (found[container.id].phase, found[container.id].pid) == (Phase.RUNNING, pid)
    assert await again.members(container.id) == members
    await again.remove(container.id)
    assert not any(map(name_of, members))
    await again.stop()
    await runtime.start()


async def test_remove_kills_processes_in_nested_cgroups(world: RuntimeHost, runtime: Runtime) -> None:
    """Uses cgroup.kill where the kernel has it."""
    container = world.container("sleep", "1000")
    await runtime.create(container)
    await runtime.launch(container.id)
    group = CGROUPS / world.cgroup_parent[1:] / "stack-shop" / container.id
    inner = group / "inner"
    inner.mkdir()
    process = await asyncio.create_subprocess_exec("/bin/sleep", "1000")
    (inner / "cgroup.procs").write_text(str(process.pid))
    assert process.pid in await runtime.members(container.id)
    await runtime.remove(container.id)
    assert await asyncio.wait_for(process.wait(), 60) == -9
    assert not group.exists()
