"""The container lifecycle: create, start, exit, remove, and adoption by the next worker. Needs root."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from flota.v1.types_pb2 import ResourceRequirements, Resources
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.container import BadContainer, Container, ContainerError, ContainerState, Exit, Log, Phase
from flota.worker.runtime.filesystem import mounts
from flota.worker.runtime.runtime import Runtime
from tests.cluster.runtime.world import RuntimeHost, eventually

OWNER = Path(__file__).with_name("owner.py")
ROOT = Path(__file__).resolve().parents[3]
# A shell that prints "ready" after setting its trap, so that the test does not signal it too early.
TRAPS = "trap 'echo got; exit 5' TERM; echo ready; while true; do sleep 0.01; done"


def process(pid: int) -> list[str]:
    """Return the fields of /proc/PID/stat: (name), state, parent, …"""
    return Path(f"/proc/{pid}/stat").read_text().split()[1:]


async def run(runtime: Runtime, container: Container) -> Exit:
    await runtime.create(container)
    await runtime.launch(container.id)
    return await runtime.wait(container.id)


async def test_output_and_exit_code_are_recorded(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("echo out; echo err >&2; exit 3")
    assert await run(runtime, container) == Exit(3)
    lines = (runtime.log_file(container.id)).read_text().splitlines()
    assert sorted(line.split(" ")[1:] for line in lines) == [["stderr", "F", "err"], ["stdout", "F", "out"]]


async def test_nothing_runs_before_it_is_launched(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("echo ran > /tmp/ran; sleep 1000")
    await runtime.create(container)
    mark = world.root(container.id) / "tmp/ran"
    assert not mark.exists()
    await runtime.launch(container.id)
    await eventually(mark.exists)


async def test_a_container_is_debugged_only_after_its_launch(world: RuntimeHost, runtime: Runtime) -> None:
    target, tools = world.container("sleep 1000"), world.container("true")
    tools.task.one_off.target_id = target.id
    await runtime.create(target)
    with pytest.raises(BadContainer, match="has not started yet"):
        await runtime.create(tools)
    await runtime.launch(target.id)
    assert await run(runtime, tools) == Exit(0)


async def test_a_signal_reaches_the_first_process(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container(TRAPS)
    await runtime.create(container)
    await runtime.launch(container.id)
    await eventually(lambda: "ready" in world.output(container))
    before = time.time()
    await runtime.signal(container.id, signal.SIGTERM)
    assert (end := await runtime.wait(container.id)) == Exit(5)
    # File times are as coarse as the kernel's tick.
    assert before - 0.1 <= end.at <= time.time()
    assert world.output(container) == ["ready", "got"]
    await runtime.signal(container.id, signal.SIGTERM)


async def test_a_killed_containers_exit_code_names_the_signal(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("sleep", "1000")
    await runtime.create(container)
    await runtime.launch(container.id)
    await runtime.signal(container.id, signal.SIGKILL)
    end = await runtime.wait(container.id)
    assert end == Exit(137)
    assert end.describe() == "task: non-zero exit (137): SIGKILL"


async def test_an_oom_kill_is_reported(world: RuntimeHost, runtime: Runtime) -> None:
    limits = ResourceRequirements(limits=Resources(memory_bytes=16 << 20), memory_swap_bytes=16 << 20)
    greedy = world.container("dd", "if=/dev/zero", "of=/dev/null", "bs=64M", "count=1", resources=limits)
    modest = world.container("true", resources=limits)
    assert await run(runtime, greedy) == Exit(137, oom_killed=True)
    assert await run(runtime, modest) == Exit(0)


async def test_remove_kills_a_running_container_and_is_idempotent(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("sleep 1000 & sleep 1000")
    await runtime.create(container)
    await runtime.launch(container.id)
    waiting = asyncio.create_task(runtime.wait(container.id))
    await asyncio.sleep(0)
    await runtime.remove(container.id)
    assert await waiting == Exit(137)
    assert not any(world.left().values()), world.left()
    await runtime.remove(container.id)
    with pytest.raises(ContainerError, match="there is no container"):
        await runtime.wait(container.id)


async def test_remove_can_keep_the_log(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("echo said")
    await run(runtime, container)
    await runtime.remove(container.id, keep_log=True)
    left = world.left()
    assert world.output(container) == ["said"]
    assert left | {"files": []} == {"mounts": [], "groups": [], "processes": [], "files": []}
    assert left["files"] == [str(runtime.log_file(container.id).parent), str(runtime.log_file(container.id))]
    await runtime.remove(container.id)
    assert not any(world.left().values())


async def test_a_container_that_was_never_launched_can_be_removed(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("sleep", "1000")
    await runtime.create(container)
    await runtime.remove(container.id)
    assert not any(world.left().values()), world.left()


async def test_a_duplicate_container_is_refused_without_harming_the_first(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("sleep", "1000")
    await runtime.create(container)
    with pytest.raises(ContainerError, match="exists already"):
        await runtime.create(container)
    assert (await runtime.launch(container.id)).pid > 0


async def test_a_cancelled_creation_leaves_nothing(world: RuntimeHost, runtime: Runtime) -> None:
    cancelled = 0
    for turns in range(0, 40, 3):
        container = world.container("sleep", "1000")
        creating = asyncio.create_task(runtime.create(container))
        for _ in range(turns):
            await asyncio.sleep(0)
        creating.cancel()
        try:
            await creating
            # The creation finished before the cancellation, because this process was short of CPU time.
            await runtime.remove(container.id)
        except asyncio.CancelledError:
            cancelled += 1
        assert not any(world.left().values()), (turns, world.left())
    assert cancelled


async def test_remove_handles_very_deep_directories(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("i=0; while test $i -lt 3000; do mkdir d; cd d; i=$((i+1)); done; ln -s / root")
    assert await run(runtime, container) == Exit(0)
    await runtime.remove(container.id)
    assert not any(world.left().values()), world.left()


async def test_a_hundred_concurrent_containers_leak_nothing(world: RuntimeHost, runtime: Runtime) -> None:
    async def one(container: Container) -> Exit:
        end = await run(runtime, container)
        await runtime.remove(container.id)
        return end

    descriptors = len(os.listdir("/proc/self/fd"))
    ends = await asyncio.gather(*(one(world.container(f"exit {number % 7}")) for number in range(100)))
    assert ends == [Exit(number % 7) for number in range(100)]
    assert not any(world.left().values()), world.left()
    # The default executor's threads keep no descriptors open.
    await eventually(lambda: len(os.listdir("/proc/self/fd")) <= descriptors)


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["nothing-like-it"], "'nothing-like-it', is not in the image .PATH is /usr/local/sbin:"),
        (["/bin/nothing"], "'/bin/nothing', is not in the image"),
        (["/etc"], "'/etc', is not a file"),
        (["/etc/passwd"], "'/etc/passwd', is not executable: its mode is 0644"),
    ],
)
async def test_a_program_that_cannot_run_is_refused_with_the_cause(
    world: RuntimeHost, runtime: Runtime, command: list[str], message: str
) -> None:
    with pytest.raises(BadContainer, match=message):
        await runtime.create(world.container(*command))
    assert not any(world.left().values()), world.left()


@pytest.mark.parametrize(
    ("script", "init", "error"),
    [
        ("#!/bin/python3 -u", False, "(126): the program to run, '/start', needs '/bin/python3'"),
        ("#!/bin/python3 -u", True, "(126): the program to run, '/start', needs '/bin/python3'"),
        ("exit 1", False, "(126): the program to run, '/start', is neither a program nor a script"),
        # The init process passes such a file to the shell, so this exit is the script's own.
        ("exit 1", True, "(1)"),
    ],
)
async def test_a_start_is_explained_or_refused_only_if_it_fails(
    world: RuntimeHost, runtime: Runtime, script: str, init: bool, error: str
) -> None:
    (world.layers / "base/start").write_text(f"{script}\n")
    (world.layers / "base/start").chmod(0o755)
    # One-off tasks have no log.
    for log in (Log(), Log(kept=False)):
        assert error in (await run(runtime, world.container("/start", init=init, log=log))).describe()
    # A replacement is rejected before its old task stops, but only if it cannot run.
    for role in ("standby", "on_trial"):
        replacement = world.container("/start", init=init)
        setattr(replacement.task, role, True)
        if cause := error.partition(": ")[2]:
            with pytest.raises(BadContainer, match=cause):
                await runtime.create(replacement)
        else:
            assert (await run(runtime, replacement)).code == 1


async def test_the_command_defaults_to_the_images_and_is_required(world: RuntimeHost, runtime: Runtime) -> None:
    with pytest.raises(BadContainer, match="no command"):
        await runtime.create(world.container())
    image = ImageConfig(entrypoint=("/bin/echo", "from"), cmd=("the image",))
    container = world.container(image=image)
    assert await run(runtime, container) == Exit(0)
    assert world.output(container) == ["from the image"]


async def test_a_missing_layer_gives_a_readable_error(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("true")
    (world.layers / "base").rename(world.layers / "gone")
    with pytest.raises(ContainerError, match=r"root could not be made: .*No such file"):
        await runtime.create(container)


async def test_the_log_is_kept_within_its_limit(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("i=0; while test $i -lt 200; do echo line $i; i=$((i+1)); done", log=Log(2000))
    assert await run(runtime, container) == Exit(0)
    assert runtime.log_file(container.id).stat().st_size <= 2000
    assert world.output(container)[-1] == "line 199"


class Owner:
    """Another process that owns containers; see owner.py."""

    def __init__(self, world: RuntimeHost, *lines: str) -> None:
        self.process = subprocess.Popen(
            [sys.executable, str(OWNER), str(world.directory), world.cgroup_parent, *lines],
            stdout=subprocess.PIPE,
            text=True,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
        )
        assert self.process.stdout is not None
        self.pids = {}
        for line in iter(self.process.stdout.readline, "ready\n"):
            assert line, "the owner is gone"
            container_id, pid = line.split()
            self.pids[container_id] = int(pid)

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()


async def test_containers_outlive_their_owner_and_are_adopted(world: RuntimeHost, runtime: Runtime) -> None:
    owner = Owner(world, "sleep 1000", "sleep 0.3; exit 4", "exit 6", "create:exit 7")
    first, ends, ended, waits = owner.pids
    owner.kill()
    found = await runtime.adopt()
    assert found[first] == ContainerState(Phase.RUNNING, owner.pids[first])
    assert found[waits].phase is Phase.CREATED
    assert process(owner.pids[first])[0] == "(sleep)"
    assert await runtime.wait(ends) == Exit(4)
    assert await runtime.wait(ended) == Exit(6)
    assert (await runtime.launch(waits)).pid == found[waits].pid
    assert await runtime.wait(waits) == Exit(7)
    done = await runtime.execute(first, ["/bin/echo", "still here"], limit=60)
    assert (done.code, done.output) == (0, "still here")
    await runtime.signal(first, signal.SIGKILL)
    assert await runtime.wait(first) == Exit(137)


async def test_an_exit_while_no_worker_ran_is_reported(world: RuntimeHost) -> None:
    owner = Owner(world, "while ! test -e /tmp/go; do sleep 0.01; done; exit 9")
    (container_id,) = owner.pids
    owner.kill()
    (world.root(container_id) / "tmp/go").touch()
    await eventually((world.run / "tasks" / container_id / "exit").exists)
    runtime = world.runtime()
    await runtime.start()
    try:
        await runtime.adopt()
        assert await runtime.wait(container_id) == Exit(9)
        assert await runtime.adopt() == {container_id: ContainerState(Phase.ENDED, exit=Exit(9))}
    finally:
        await runtime.remove(container_id)
        await runtime.stop()
    assert not any(world.left().values()), world.left()


async def test_a_partly_created_container_is_removed_on_adoption(world: RuntimeHost, runtime: Runtime) -> None:
    owner = Owner(world, "create:sleep 1000")
    (container_id,) = owner.pids
    owner.kill()
    (world.run / "tasks" / container_id / "record.json").unlink()
    assert await runtime.adopt() == {}
    assert not any(world.left().values()), world.left()


async def test_a_lost_monitor_ends_the_container(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("sleep", "1000")
    await runtime.create(container)
    pid = (await runtime.launch(container.id)).pid
    monitor = int(process(pid)[2])
    os.kill(monitor, signal.SIGKILL)
    end = await runtime.wait(container.id)
    assert end == Exit(None)
    assert "monitor was lost" in end.describe()


async def test_the_log_survives_a_reboot(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("echo said")
    await run(runtime, container)
    await runtime.stop()
    for entry in ("tasks", "runtime"):
        mounts.unmount_below(world.run / entry / container.id)
        mounts.delete(world.run / entry / container.id)
    await runtime.start()
    assert await runtime.adopt() == {container.id: ContainerState(Phase.ENDED, exit=Exit(None, by_reboot=True))}
    assert world.output(container) == ["said"]
