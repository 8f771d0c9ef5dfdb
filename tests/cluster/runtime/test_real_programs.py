"""Container behaviour that databases and their entry points depend on. Needs root."""

import signal
from contextlib import aclosing

import pytest

from flota.worker.runtime.configuration.exec_spec import Execution
from flota.worker.runtime.runtime import Runtime
from tests.cluster.runtime.world import RuntimeHost, output_of, running


@pytest.mark.parametrize(
    "check", ["sleep 100 || exit 1", "while :; do sleep 100; done", "(sleep 100 | cat; true); sleep 100; true"]
)
async def test_a_timed_out_check_leaves_no_orphans_to_pid_1(world: RuntimeHost, runtime: Runtime, check: str):
    # `sleep` never reaps children, so every orphan that it inherits stays visible.
    container = world.container("/bin/sleep", "1000")
    await running(runtime, container)
    with pytest.raises(TimeoutError):
        await runtime.execute(container.id, ["/bin/sh", "-c", check], limit=0.5)
    done = await runtime.execute(container.id, ["/bin/sh", "-c", "echo $$ /proc/[0-9]*"], limit=30)
    own, *there = done.output.split()
    assert set(there) == {"/proc/1", f"/proc/{own}"}


async def test_checks_and_commands_get_pipes_that_any_user_may_open(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("/bin/sleep", "1000")
    await running(runtime, container)
    line = 'for n in 0 1 2; do [ "$(stat -Lc "%F %a" /proc/$$/fd/$n)" = "fifo 666" ] || exit 1; done'
    assert (await runtime.execute(container.id, ["/bin/sh", "-c", line], limit=30)).code == 0
    for quiet in (False, True):
        async with runtime.commands.interactive(
            container.id, Execution(["/bin/sh", "-c", line], quiet=quiet)
        ) as command:
            assert await command.wait() == 0


async def test_standard_output_can_be_opened_after_a_change_of_user(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("stat -Lc %a /proc/1/fd/1 /proc/1/fd/2")
    assert await output_of(world, runtime, container) == ["666", "666"]


@pytest.mark.parametrize("how", ["disconnect", "hang up", signal.SIGINT, signal.SIGTERM])
async def test_an_interrupted_command_leaves_no_orphans_to_pid_1(world: RuntimeHost, runtime: Runtime, how) -> None:
    container = world.container("/bin/sleep", "1000")
    await running(runtime, container)
    line = "(sh -c 'echo started; exec sleep 100' | cat; true); sleep 100; true"
    async with runtime.commands.interactive(
        container.id, Execution(["/bin/sh", "-c", line], terminal=how == "hang up")
    ) as command:
        async with aclosing(command.output()) as output:
            await anext(output)
        if isinstance(how, str):
            await command.end()
        else:
            command.signal(how)
        assert await command.wait() == 128 + {"disconnect": signal.SIGTERM, "hang up": signal.SIGHUP}.get(how, how)
    done = await runtime.execute(container.id, ["/bin/sh", "-c", "echo $$ /proc/[0-9]*"], limit=30)
    own, *there = done.output.split()
    assert set(there) == {"/proc/1", f"/proc/{own}"}
