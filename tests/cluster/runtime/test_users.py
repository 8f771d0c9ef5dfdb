"""Containers with remapped users, and the owners of their files on the node's disk."""

import io
import os
import tarfile
import tempfile
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from flota.overlay.kernel import namespaces
from flota.v1.process_pb2 import SubordinateIds
from flota.v1.types_pb2 import Mount
from flota.worker.calls import archives
from flota.worker.runtime.container import PlacedFile
from flota.worker.runtime.runtime import Runtime
from flota.worker.runtime.security import user_namespace
from tests.cluster.runtime.world import RuntimeHost, eventually, make_layer, output_of, running

FIRST = 1_000_000
IDS = SubordinateIds(first_user=FIRST, first_group=FIRST + 7, count=65536)


@pytest.fixture
def world() -> Iterator[RuntimeHost]:
    """A world in a directory that other users can traverse, like /run. Only root can enter pytest's directories."""
    with tempfile.TemporaryDirectory(prefix="flota-users-") as directory:
        Path(directory).chmod(0o711)
        built = RuntimeHost(Path(directory), f"/rt-test-{os.getpid()}")
        try:
            yield built
        finally:
            built.close()


@pytest.fixture
async def runtime(world: RuntimeHost) -> AsyncIterator[Runtime]:
    """The usual `runtime` fixture, with --userns-remap."""
    world.layers = world.state / "layers"
    make_layer(world.layers / "base")
    made = Runtime(
        run_directory=world.run,
        state_directory=world.state,
        layers_directory=world.layers,
        cgroup_parent=world.cgroup_parent,
        users=IDS,
    )
    await made.start()
    namespaces.forget(world.netns)
    thread = threading.Thread(target=make_netns, args=(world,))
    thread.start()
    thread.join()
    try:
        yield made
    finally:
        for container_id in await made.adopt():
            await made.remove(container_id)
        await made.stop()
        user_namespace.forget(world.run)
    assert not any(world.left().values()), world.left()


def make_netns(world: RuntimeHost) -> None:
    home = namespaces.current()
    with namespaces.created(world.netns, home, world.run / namespaces.USERS):
        namespaces.set_sysctl("ipv4.ip_unprivileged_port_start", "0")
    os.close(home)


def owner(path: Path) -> tuple[int, int]:
    status = path.lstat()
    return status.st_uid, status.st_gid


async def test_a_containers_root_is_unprivileged_on_the_node(world: RuntimeHost, runtime: Runtime) -> None:
    secret = PlacedFile("/run/secrets/one", b"told", uid=1000, gid=1000, mode=0o400)
    line = (
        "id -u; cat /proc/self/uid_map; touch /srv/mine; stat -c %u:%g /srv/mine /srv/content /run/secrets/one; "
        "cat /run/secrets/one; echo; echo more >>/etc/hosts && echo written; ls /sys/class/net; sleep 1000"
    )
    one = await running(runtime, world.container(line, files=(secret,), dir="/made/here"))
    while "lo" not in world.output(one):
        assert not world.output(one)[9:]
    said_ = world.output(one)
    assert [" ".join(text.split()) for text in said_] == [
        "0", f"0 {FIRST} 65536", "0:0", "1000:1000", "1000:1000", "told", "written", "lo",
    ]  # fmt: skip
    upper = world.state / "tasks" / one.id / "upper"
    assert (owner(upper / "srv/mine"), owner(upper / "made/here")) == ((0, 0), (0, 0))
    async with runtime.roots.root_of(one.id, one.layers) as root:
        assert owner(root.parent) == (FIRST, FIRST + 7), "its first process is that user's"
    assert (await runtime.execute(one.id, ["id", "-u"], limit=60)).output.strip() == "0"

    # `docker cp` reads and writes owners as the container sees them.
    made = io.BytesIO()
    with tarfile.open(fileobj=made, mode="w") as archive:
        entry = tarfile.TarInfo("given")
        entry.uid = entry.gid = 1000
        archive.addfile(entry)

    async def data() -> AsyncIterator[bytes]:
        yield made.getvalue()

    async with runtime.roots.root_of(one.id, one.layers) as root:
        await archives.write(root, "/srv", data(), keep_kinds=False)
        parts = [part.data async for part in archives.read(root, "/srv/content/file", only_stat=False)]
    assert owner(upper / "srv/given") == (1000, 1000)
    with tarfile.open(fileobj=io.BytesIO(b"".join(parts))) as archive:
        assert [(entry.uid, entry.gid) for entry in archive] == [(0, 0)]
    async with runtime.roots.files_of(one.id, one.layers) as files:
        whole = b"".join([part async for part in archives.whole(files)])
    with tarfile.open(fileobj=io.BytesIO(whole)) as archive:
        assert archive.getmember("srv/given").uid == 1000


async def test_the_user_namespace_is_reused_until_the_id_range_changes(world: RuntimeHost, runtime: Runtime) -> None:
    def made(ids: SubordinateIds) -> int:
        one = user_namespace.UserNamespace(world.run, world.state, ids)
        one.prepare()
        return one.path.stat().st_ino

    one = await running(runtime, world.container("sleep", "1000"))
    before = made(IDS)
    assert made(IDS) == before
    assert made(SubordinateIds(first_user=FIRST, first_group=FIRST, count=65536)) != before
    # A running container keeps its old ids.
    assert (await runtime.execute(one.id, ["id", "-g"], limit=60)).output.strip() == "0"


async def test_volumes_have_the_owners_that_containers_see(world: RuntimeHost, runtime: Runtime) -> None:
    mount = Mount(type=Mount.TYPE_VOLUME, source="data", target="/srv/content")
    line = "stat -c %u /srv/content /srv/content/file; echo more > /srv/content/new; stat -c %u /srv/content/new"
    assert await output_of(world, runtime, world.container(line, mounts=[mount], user="app")) == ["1000", "0", "1000"]
    data = world.state / "volumes/data/_data"
    assert [owner(data / name)[0] for name in (".", "file", "new")] == [1000, 0, 1000]
    # A container with userns=host sees the same owners.
    line = "cat /proc/self/uid_map; stat -c %u /srv/content/new; touch /srv/x"
    told = await output_of(world, runtime, world.container(line, mounts=[mount], userns="host"))
    assert [text.split() for text in told] == [["0", "0", "4294967295"], ["1000"]]


async def test_mounted_images_secrets_and_configs_have_the_right_owners(world: RuntimeHost, runtime: Runtime) -> None:
    tools = world.layers / "tools"
    (tools / "share/data").mkdir(parents=True)
    for name, user in (("share/data/private", 1000), ("tool", 0)):
        (tools / name).write_text(name)
        (tools / name).chmod(0o400)
        os.chown(tools / name, user, user)
    mounts = [
        Mount(type=Mount.TYPE_IMAGE, source="tools:1", target="/opt/tools"),
        Mount(type=Mount.TYPE_IMAGE, source="tools:1", target="/opt/data", image_subpath="share/data"),
    ]

    def files(text: bytes) -> tuple[PlacedFile, ...]:
        secret = PlacedFile("/run/secrets/key", text, uid=0, gid=0, mode=0o400)
        return secret, PlacedFile("/opt/tools.conf", text, uid=1000, gid=1000, mode=0o440)

    names = "/opt/tools/tool /opt/tools/share/data/private /opt/data/private /run/secrets/key /opt/tools.conf"
    line = f"""
        stat -c %u:%g:%a {names}; cat {names}; echo; touch /opt/tools/x || echo "read only"
        until cat /run/secrets/key | grep -q new; do sleep 0.1; done
        cat /opt/tools.conf; stat -c %u:%g:%a /run/secrets/key /opt/tools.conf; echo end; sleep 1000"""
    for user, userns in (("", ""), ("", "host")):
        wanted = world.container(line, files=files(b"old"), mounts=mounts, user=user, userns=userns)
        one = await running(runtime, replace(wanted, mounted={"tools:1": ("tools",)}))
        await eventually(lambda one=one: "read only" in world.output(one))
        assert await runtime.renew_files(one.id, files(b"new and longer\n"))
        await eventually(lambda one=one: "end" in world.output(one))
        told = [text for text in world.output(one) if not text.startswith("touch")]
        assert told == [
            "0:0:400", "1000:1000:400", "1000:1000:400", "0:0:400", "1000:1000:440",
            "toolshare/data/privateshare/data/privateoldold", "read only",
            "new and longer", "0:0:400", "1000:1000:440", "end",
        ]  # fmt: skip


@pytest.mark.parametrize("user", ["0", "1000"])
async def test_a_writable_image_mount_is_a_copy_of_the_containers_user(
    world: RuntimeHost, runtime: Runtime, user
) -> None:
    (site := world.layers / f"site{user}").mkdir()
    (site / "page").write_text("one")
    mount = Mount(type=Mount.TYPE_IMAGE, source="site:1", target="/site", image_writable=True)
    line = "echo two >>/site/page; touch /site/new; cat /site/page; stat -c %u /site/page /site/new"
    wanted = replace(world.container(line, mounts=[mount], user=user), mounted={"site:1": (site.name,)})
    assert (await output_of(world, runtime, wanted), (site / "page").read_text()) == (["onetwo", user, user], "one")
