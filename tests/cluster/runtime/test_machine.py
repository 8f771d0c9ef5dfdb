"""The runtime's requirements on the machine, and the errors when they are not met. Needs root."""

import os
import shutil

import pytest

from flota.v1.types_pb2 import Mount
from flota.worker.runtime import machine
from flota.worker.runtime.cgroups import cgroup_tuning
from flota.worker.runtime.container import BadContainer, Exit, Phase
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.machine import CGROUPS, RuntimeUnavailable
from flota.worker.runtime.runtime import Runtime
from tests.cluster.runtime.world import RuntimeHost
from tests.needs import TOOLS, require


async def test_hybrid_control_groups_are_one_clear_error(world: RuntimeHost) -> None:
    if machine.inspect("/x", "").unified_cgroups:
        pytest.skip("this machine has cgroup v2 alone")
    mounts.mount("cgroup2", CGROUPS / "unified", "cgroup2")
    try:
        with pytest.raises(RuntimeUnavailable, match=r"cgroup v1 with a cgroup2 mounted beside it .*Unmount it where"):
            await world.runtime().start()
    finally:
        mounts.unmount(CGROUPS / "unified")


async def test_a_missing_program_is_named_in_the_error(world: RuntimeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    tools = world.directory / "tools"
    tools.mkdir()
    monkeypatch.setenv("PATH", str(tools))
    with pytest.raises(RuntimeUnavailable, match="conmon is not installed: apt-get install conmon"):
        await world.runtime().start()
    (tools / "conmon").symlink_to("/bin/true")
    with pytest.raises(RuntimeUnavailable, match="neither crun nor runc is installed: apt-get install crun"):
        await world.runtime().start()
    (tools / "crun").symlink_to("/bin/false")
    with pytest.raises(RuntimeUnavailable, match="crun --version fails"):
        await world.runtime().start()


async def test_the_runtime_reports_its_name_and_version(runtime: Runtime) -> None:
    assert runtime.name in ("crun", "runc")
    assert runtime.version[0].isdigit()


@pytest.mark.skipif(not cgroup_tuning.can(), reason="Linux 6.18 and its first cgroup namespace are needed")
async def test_the_runtime_enables_favordynmods(world: RuntimeHost) -> None:
    """With this cgroup2 mount option, forks do not wait for cgroup migrations. A mount without it clears it."""
    tree = world.directory / "tree"
    tree.mkdir()
    found = set()
    # Retry, because another test may mount cgroup2 at the same moment.
    for _ in range(5):
        mounts.mount("cgroup2", tree, "cgroup2", data=",".join(cgroup_tuning.options_of_tree() - {"favordynmods"}))
        try:
            runtime = world.runtime()
            await runtime.start()
            found = cgroup_tuning.options_of_tree()
            await runtime.stop()
        finally:
            mounts.unmount(tree)
        if "favordynmods" in found:
            break
    assert "favordynmods" in found


async def test_containers_work_with_runc(world: RuntimeHost, monkeypatch: pytest.MonkeyPatch) -> None:
    require("runc")
    tools = world.directory / "tools"
    tools.mkdir()
    (tools / "runc").symlink_to(TOOLS["runc"])
    for name in ("conmon", "catatonit", "cp"):
        (tools / name).symlink_to(shutil.which(name) or "/nothing")
    monkeypatch.setenv("PATH", str(tools))
    runtime = world.runtime()
    await runtime.start()
    assert runtime.name == "runc"
    fixed = Mount(type=Mount.TYPE_BIND, source=str(tools), target="/tools", read_only=True)
    line = "touch /tools/x 2>/dev/null && exit 1; while ! test -e /tmp/go; do sleep 0.01; done; exit 5"
    container = world.container(line, init=True, mounts=[fixed])
    await runtime.create(container)
    assert (await runtime.adopt())[container.id].phase is Phase.CREATED
    await runtime.launch(container.id)
    assert (await runtime.adopt())[container.id].phase is Phase.RUNNING
    done = await runtime.execute(container.id, ["/bin/sh", "-c", "echo here; touch /tmp/go"], limit=10)
    assert (done.code, done.output) == (0, "here")
    assert await runtime.wait(container.id) == Exit(5)
    with pytest.raises(BadContainer, match=r"kernel\.panic"):
        await runtime.create(world.container("true", sysctls={"kernel.panic": "1"}))
    await runtime.remove(container.id)
    await runtime.stop()
    assert not any(world.left().values()), world.left()
    assert world.groups() == []


async def test_an_update_of_crun_is_used_unless_it_is_broken(
    world: RuntimeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tools := world.directory / "tools").mkdir()
    real, crun = str(shutil.which("crun")), tools / "crun"
    shutil.copy(real, crun)
    monkeypatch.setenv("PATH", str(tools), prepend=os.pathsep)
    runtime, container = world.runtime(), world.container("sleep 600")
    await runtime.start()
    try:
        shutil.copy("/bin/false", crun)
        with pytest.raises(RuntimeUnavailable, match="crun --version fails"):
            await runtime.host.refresh_programs()
        await runtime.create(container)
        await runtime.launch(container.id)
        crun.write_text(f'#!/bin/sh\necho crun version 99\nexec {real} "$@"\n')
        await runtime.host.refresh_programs()
        done = await runtime.execute(container.id, ["echo", "hi"], limit=60)
        assert (runtime.version, done.output) == ("99", "crun version 99\nhi")
    finally:
        await runtime.remove(container.id)
        await runtime.stop()
