"""The inside of a container: user, environment, capabilities, limits and exec. Needs root."""

import asyncio
import dataclasses
import json
import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from flota.v1.types_pb2 import Mount, ResourceRequirements, Resources
from flota.worker.images.config import ImageConfig
from flota.worker.runtime import machine
from flota.worker.runtime.container import BadContainer, ContainerError, NotStarted, PlacedFile
from flota.worker.runtime.runtime import Runtime
from tests.cluster.runtime.world import RuntimeHost, eventually, output_of, running

MEMORY = "/sys/fs/cgroup/memory"


def parent(pid: int) -> Path:
    """/proc of a process's parent."""
    return Path("/proc") / Path(f"/proc/{pid}/stat").read_text().split()[3]


def descriptors(process: Path) -> set[str]:
    """Return the targets of a process's file descriptors."""
    found = set()
    for one in (process / "fd").iterdir():
        # The descriptor that was used to list this directory is already closed.
        with suppress(FileNotFoundError):
            found.add(os.readlink(one))
    return found


async def test_hostname_hosts_and_resolv_conf(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("hostname; cat /etc/hostname /etc/hosts /etc/resolv.conf")
    hosts = ["127.0.0.1\tlocalhost", "10.0.0.2\tbox"]
    assert await output_of(world, runtime, container) == ["box", "box", *hosts, "nameserver 127.0.0.11"]


async def test_a_container_has_its_own_network_and_pid_namespaces(world: RuntimeHost, runtime: Runtime) -> None:
    assert await output_of(world, runtime, world.container("ls /sys/class/net; echo $$")) == ["lo", "1"]


async def test_file_modes_do_not_depend_on_the_daemons_umask(world: RuntimeHost, tmp_path: Path) -> None:
    (world.layers / "base").chmod(0o751)
    files = (PlacedFile("/conf/file", b"", 0, 0, 0o444),)
    mount = Mount(type=Mount.TYPE_VOLUME, source="data", target="/data")
    before = os.umask(0o077)
    try:
        runtime = world.runtime()
        await runtime.start()
        line = "stat -c '%a %u' / /etc/hosts /new /new/place /conf /data; cat /etc/resolv.conf /conf/file"
        container = world.container(line, user="app", dir="/new/place", files=files, mounts=[mount])
        lines = await output_of(world, runtime, container)
        await runtime.remove(container.id)
        await runtime.stop()
    finally:
        os.umask(before)
    assert lines[:-1] == ["751 0", "644 0", "755 1000", "755 1000", "755 0", "755 0"]


async def test_an_empty_image_runs_only_a_mounted_program(world: RuntimeHost, runtime: Runtime) -> None:
    container = dataclasses.replace(world.container("/bin/busybox", "ls", "/", "/etc"), layers=())
    with pytest.raises(BadContainer, match="'/bin/busybox', is not in the image"):
        await runtime.create(container)
    mounts = [Mount(source=str(world.layers / "base/bin"), target="/bin", read_only=True)]
    container = dataclasses.replace(world.container("/bin/busybox", "ls", "/", mounts=mounts), layers=())
    assert await output_of(world, runtime, container) == ["bin", "dev", "etc", "proc", "sys"]


async def test_limits_can_be_read_inside(world: RuntimeHost, runtime: Runtime) -> None:
    """The JVM and Go programs size themselves by these files."""
    resources = ResourceRequirements(limits=Resources(memory_bytes=64 << 20))
    line = (
        "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>/dev/null;"
        " mkdir mine memory/mine 2>/dev/null || echo refused"
    )
    container = world.container(line, resources=resources)
    assert await output_of(world, runtime, container) == [str(64 << 20), "refused"]


async def test_no_new_privileges_and_system_calls(world: RuntimeHost, runtime: Runtime) -> None:
    line = "grep -E 'NoNewPrivs|Seccomp:' /proc/self/status"
    assert await output_of(world, runtime, world.container(line)) == ["NoNewPrivs:\t0", "Seccomp:\t2"]
    container = world.container(line, no_new_privileges=True, seccomp_unconfined=True)
    assert await output_of(world, runtime, container) == ["NoNewPrivs:\t1", "Seccomp:\t0"]
    # The same restriction applies to exec.
    container = await running(runtime, world.container("sleep", "1000", no_new_privileges=True))
    done = await runtime.execute(container.id, ["/bin/grep", "NoNewPrivs", "/proc/self/status"], limit=30)
    assert done.output == "NoNewPrivs:\t1"


async def test_labels_do_not_become_runtime_annotations(world: RuntimeHost, runtime: Runtime) -> None:
    """crun acts on annotations named run.oci.*, so labels must not be passed as annotations."""
    image = ImageConfig(labels={"run.oci.pidfd_receiver": "/a/socket/of/the/node"})
    container = world.container("echo said", image=image, labels={"run.oci.seccomp.receiver": "/another"})
    assert await output_of(world, runtime, container) == ["said"]


async def test_an_unknown_user_is_refused(world: RuntimeHost, runtime: Runtime) -> None:
    with pytest.raises(BadContainer, match="user 'nobody' is not in the image's /etc/passwd"):
        await runtime.create(world.container("true", user="nobody"))


async def test_a_capability_that_the_node_lacks_is_refused(world: RuntimeHost, runtime: Runtime) -> None:
    missing = sorted(set(machine.capabilities.KNOWN) - machine.inspect("/x", "").capabilities)
    if not missing:
        pytest.skip("this machine has every capability")
    with pytest.raises(BadContainer, match=f"this node itself does not have the capability {missing[0]}"):
        await runtime.create(world.container("true", capability_add=[missing[0]]))


async def test_seccomp_blocks_dangerous_system_calls(world: RuntimeHost, runtime: Runtime) -> None:
    # clone(CLONE_NEWUSER | SIGCHLD), unshare(CLONE_NEWNS), clone3, add_key, and sockets: AF_VSOCK, AF_ALG, the same
    # with a bit that the kernel ignores, AF_AX25 and AF_INET.
    script = """
import ctypes, os, platform
libc = ctypes.CDLL(None, use_errno=True)
numbers = {"x86_64": (56, 272, 435, 248, 41), "aarch64": (220, 97, 435, 217, 198)}[platform.machine()]
clone, unshare, clone3, add_key, socket = numbers
for call in [(clone, 0x10000011, 0, 0, 0, 0), (unshare, 0x20000), (clone3, 0, 0), (add_key, 0, 0, 0, 0, 0),
             (socket, 40, 1, 0), (socket, 38, 5, 0), (socket, ctypes.c_long(1 << 32 | 38), 5, 0), (socket, 3, 2, 0),
             (socket, 2, 1, 0)]:
    result = libc.syscall(*call)
    if result == 0 and call[0] == clone:
        os._exit(0)
    print(ctypes.get_errno() if result < 0 else 0, end=" ", flush=True)
"""
    places = {"/usr": "/usr", "/usr/lib": "/lib", "/usr/lib64": "/lib64"}
    mounts = [Mount(source=source, target=target, read_only=True) for source, target in places.items()]
    # The second container uses the cached filter of the first.
    for _ in range(2):
        container = world.container("/usr/bin/python3", "-c", script, mounts=mounts)
        assert await output_of(world, runtime, container) == ["1 1 38 1 1 1 1 1 0 "]
    admin = world.container("/usr/bin/python3", "-c", script, mounts=mounts, capability_add=["SYS_ADMIN"])
    # clone3 without arguments is EINVAL, not refused.
    assert await output_of(world, runtime, admin) == ["0 0 22 1 1 1 1 1 0 "]


async def test_limits_reach_the_control_group(world: RuntimeHost, runtime: Runtime) -> None:
    wanted = ResourceRequirements(
        limits=Resources(memory_bytes=32 << 20, nano_cpus=500_000_000),
        reservations=Resources(memory_bytes=8 << 20),
        pids_limit=7,
    )
    container = await running(runtime, world.container("sleep", "1000", resources=wanted))

    def file(controller: str, name: str) -> Path:
        return Path(f"/sys/fs/cgroup/{controller}{world.cgroup_parent}/stack-shop/{container.id}/{name}")

    def value(controller: str, name: str) -> int:
        return int(file(controller, name).read_text())

    if machine.inspect("/x", "").unified_cgroups:
        assert value("", "memory.max") == 32 << 20
        assert value("", "pids.max") == 7
        return
    assert value("memory", "memory.limit_in_bytes") == 32 << 20
    reserved = value("memory", "memory.soft_limit_in_bytes")
    file("memory", "memory.soft_limit_in_bytes").write_text(str(4 << 20))
    # Newer kernels accept writes to the soft limit but ignore them.
    assert reserved == 8 << 20 or value("memory", "memory.soft_limit_in_bytes") != 4 << 20
    assert value("memory", "memory.memsw.limit_in_bytes") == 64 << 20
    assert value("cpu", "cpu.cfs_quota_us") == 50_000
    assert value("pids", "pids.max") == 7


async def test_a_node_at_its_limit_of_processes_names_the_limit(world: RuntimeHost, runtime: Runtime) -> None:
    await running(runtime, world.container("sleep", "1000"))
    hierarchy = "" if machine.inspect("/x", "").unified_cgroups else "/pids"
    limit = Path(f"/sys/fs/cgroup{hierarchy}{world.cgroup_parent}/pids.max")
    await asyncio.to_thread(limit.write_text, "1")
    try:
        with pytest.raises(ContainerError, match=f"at its limit of 1 processes and threads .{limit}.$"):
            await running(runtime, world.container("sleep", "1000"))
        for maximum, text in (("15", "there is no sysctl .*; the node is at its limit"), ("100", "no sysctl [^;]*$")):
            await asyncio.to_thread(limit.write_text, maximum)
            with pytest.raises(ContainerError, match=text):
                await running(runtime, world.container("sleep", "1000", sysctls={"net.ipv4.missing": "1"}))
    finally:
        await asyncio.to_thread(limit.write_text, "max")


def weight_file(world: RuntimeHost) -> Path:
    """Return the file with the CPU weight of all containers together."""
    v2 = machine.inspect("/x", "").unified_cgroups
    return Path(f"/sys/fs/cgroup{'' if v2 else '/cpu'}{world.cgroup_parent}/{'cpu.weight' if v2 else 'cpu.shares'}")


def weight(world: RuntimeHost) -> str:
    return weight_file(world).read_text().strip()


async def test_containers_and_monitors_have_a_lower_cpu_priority_than_the_daemon(
    world: RuntimeHost, runtime: Runtime
) -> None:
    await runtime.create(container := world.container("sleep", "1000"))
    first = (await runtime.launch(container.id)).pid
    ours = os.getpriority(os.PRIO_PROCESS, 0)
    assert os.getpriority(os.PRIO_PROCESS, int(parent(first).name)) == min(19, ours + 5)
    assert os.getpriority(os.PRIO_PROCESS, first) == ours
    assert weight(world) == ("50" if machine.inspect("/x", "").unified_cgroups else "512")


async def test_a_manually_set_cpu_weight_is_kept(world: RuntimeHost) -> None:
    if machine.inspect("/x", "").unified_cgroups:
        pytest.skip("as with cgroup v1")
    weight_file(world).parent.mkdir()
    weight_file(world).write_text("2000")
    runtime = world.runtime()
    await runtime.start()
    assert weight(world) == "2000"
    await runtime.stop()
    assert world.groups() == []


async def test_the_monitor_has_a_separate_cgroup_and_session(world: RuntimeHost, runtime: Runtime) -> None:
    await runtime.create(container := world.container("sleep", "1000"))
    monitor = parent((await runtime.launch(container.id)).pid)
    assert (monitor / "comm").read_text() == "conmon\n"
    assert str(os.getsid(int(monitor.name))) == monitor.name
    groups = [line.split(":")[2] for line in (monitor / "cgroup").read_text().splitlines()]
    assert f"{world.cgroup_parent}-stack-monitors/stack-shop" in groups
    both = descriptors(Path("/proc/self")) & descriptors(monitor)
    assert {one for one in both if not one.startswith("anon_inode:")} <= {"/dev/null"}


@pytest.mark.parametrize(
    ("words", "options", "message"),
    [
        (["true"], {"dir": "/bin/busybox/x"}, "invalid workdir '/bin/busybox/x': /bin/busybox is a file in the image"),
        (["true"], {"dir": "/bin/busybox"}, "invalid workdir '/bin/busybox': /bin/busybox is a file in the image"),
        (["true"], {"sysctls": {"net.ipv4.nothing": "1"}}, r"there is no sysctl net\.ipv4\.nothing on this node"),
        (["/etc/hosts"], {}, "the file of the program to run has no permission to be executed"),
    ],
)
async def test_configuration_errors_name_their_cause(
    world: RuntimeHost, runtime: Runtime, words: list[str], options: dict[str, Any], message: str
) -> None:
    with pytest.raises(BadContainer, match=message):
        await runtime.create(world.container(*words, **options))


async def test_only_namespaced_sysctls_can_be_set(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("cat /proc/sys/net/ipv4/ip_default_ttl", sysctls={"net.ipv4.ip_default_ttl": "33"})
    assert await output_of(world, runtime, container) == ["33"]
    with pytest.raises(BadContainer, match=r"sysctl .kernel\.panic. is not namespaced"):
        await runtime.create(world.container("true", sysctls={"kernel.panic": "1"}))


async def test_init_runs_as_pid_1(world: RuntimeHost, runtime: Runtime) -> None:
    lines = await output_of(world, runtime, world.container("ps -o pid,args; exit 0", init=True))
    assert lines[1].split()[:2] == ["1", "/dev/init"]


async def test_tty_allocates_a_terminal(world: RuntimeHost, runtime: Runtime) -> None:
    container = world.container("test -t 1 && test -t 0 && echo terminal; echo $TERM", tty=True, open_stdin=True)
    assert [line.rstrip("\r") for line in await output_of(world, runtime, container)] == ["terminal", "xterm"]


async def test_standard_input(world: RuntimeHost, runtime: Runtime) -> None:
    assert await output_of(world, runtime, world.container("/bin/cat")) == []
    waits = await running(runtime, world.container("echo ready; cat; echo over", open_stdin=True))
    await eventually(lambda: world.output(waits) == ["ready"])
    (state,) = [line for line in world.processes() if "conmon" in line and waits.id in line]
    assert state


async def test_exec_uses_the_containers_settings_and_limits_its_output(world: RuntimeHost, runtime: Runtime) -> None:
    container = await running(runtime, world.container("sleep", "1000", user="app", env=["A=1"], dir="/srv"))
    done = await runtime.execute(container.id, ["/bin/sh", "-c", "id -u; pwd; echo $A; echo err >&2; exit 3"], limit=60)
    assert (done.code, done.output.split()) == (3, ["1000", "/srv", "1", "err"])
    done = await runtime.execute(container.id, ["/bin/nothing"], limit=60)
    assert done.code != 0
    assert "/bin/nothing" in done.output
    much = await runtime.execute(container.id, ["/bin/dd", "if=/dev/zero", "bs=1k", "count=1000"], limit=60)
    assert (much.code, len(much.output)) == (0, 64 << 10)


async def test_a_failure_of_the_runtime_differs_from_a_failure_of_the_command(
    world: RuntimeHost, runtime: Runtime
) -> None:
    container = await running(runtime, world.container("sleep", "1000"))
    write = "echo '#!/bin/nothing' >/tmp/script; echo text >/tmp/text; chmod +x /tmp/script /tmp/text"
    assert (await runtime.execute(container.id, ["/bin/sh", "-c", write], limit=60)).code == 0
    for program in ("nothing", "/bin/nothing", "/etc/passwd", "/etc/passwd/x", "/etc", "/tmp/script", "/tmp/text"):
        assert (await runtime.execute(container.id, [program], limit=60)).code
    file = world.run / "tasks" / container.id / "config.json"
    config = json.loads(file.read_text())
    # The kernel refuses this limit while the runtime sets the process up, as it does an unloaded AppArmor profile.
    config["process"]["rlimits"] = [{"type": "RLIMIT_NOFILE", "soft": 2048, "hard": 1024}]
    file.write_text(json.dumps(config))
    with pytest.raises(NotStarted, match="rlimit"):
        await runtime.execute(container.id, ["true"], limit=60)


async def test_a_command_that_takes_too_long_is_killed(world: RuntimeHost, runtime: Runtime) -> None:
    container = await running(runtime, world.container("sleep", "1000"))
    begun = time.monotonic()
    with pytest.raises(TimeoutError):
        await runtime.execute(container.id, ["/bin/sh", "-c", "sleep 500 & sleep 500"], limit=0.3)
    assert time.monotonic() - begun < 100
    await eventually(lambda: "500" not in str(world.inside(container)))
    assert world.inside(container) == ["sleep 1000"]
    assert list((world.run / "tasks" / container.id).glob("exec-*")) == []


async def test_exec_in_an_exited_container_is_refused(world: RuntimeHost, runtime: Runtime) -> None:
    container = await running(runtime, world.container("true"))
    await runtime.wait(container.id)
    with pytest.raises(ContainerError, match="does not run"):
        await runtime.execute(container.id, ["true"], limit=60)
