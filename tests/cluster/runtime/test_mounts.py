"""A container's mounts: secrets, configs, tmpfs, binds and volumes. Needs root."""

import asyncio
import shutil
from pathlib import Path

import pytest

from flota.v1.types_pb2 import Driver, Mount
from flota.worker.images.config import ImageConfig
from flota.worker.runtime.container import BadContainer, ContainerError, Exit, PlacedFile
from flota.worker.runtime.filesystem.mounts import (
    below,
    bind_at,
    delete,
    mount,
    unmount,
    unmount_below,
    unmount_directories,
)
from flota.worker.runtime.runtime import Runtime
from flota.worker.volumes.store import VolumeInUse, VolumeNotFound
from tests.cluster.runtime.world import RuntimeHost, eventually, output_of, running


async def test_secrets_and_configs(world: RuntimeHost, runtime: Runtime) -> None:
    files = (
        PlacedFile("/run/secrets/key", b"secret\n", 1000, 1000, 0o400),
        PlacedFile("/app.conf", b"config\n", 0, 0, 0o444),
    )
    line = "cat /run/secrets/key /app.conf; stat -c '%u %g %a' /run/secrets/key /app.conf; "
    line += "grep -q ' /run/secrets/key tmpfs ro' /proc/mounts && echo memory"
    lines = await output_of(world, runtime, world.container(line, user="app", files=files))
    assert lines == ["secret", "config", "1000 1000 400", "0 0 444", "memory"]
    container = world.container("echo x > /app.conf", files=files)
    await running(runtime, container)
    assert await runtime.wait(container.id) == Exit(1)


async def test_tmpfs(world: RuntimeHost, runtime: Runtime) -> None:
    mounts = [
        Mount(type=Mount.TYPE_TMPFS, target="/cache", tmpfs_size_bytes=1 << 20, tmpfs_mode=0o750),
        Mount(type=Mount.TYPE_TMPFS, target="/run/../plain/"),
    ]
    line = "stat -c %a /cache /plain; dd if=/dev/zero of=/cache/big bs=1M count=2 2>/dev/null || echo full"
    assert await output_of(world, runtime, world.container(line, mounts=mounts)) == ["750", "1777", "full"]


async def test_binds(world: RuntimeHost, runtime: Runtime, tmp_path: Path) -> None:
    shared, fixed = tmp_path / "shared", tmp_path / "fixed"
    shared.mkdir()
    fixed.write_text("fixed\n")
    mounts = [
        Mount(type=Mount.TYPE_BIND, source=str(shared), target="/data"),
        Mount(type=Mount.TYPE_BIND, source=str(fixed), target="/data/inner/fixed", read_only=True),
        Mount(type=Mount.TYPE_BIND, source=str(tmp_path / "made/now"), target="/made", bind_create_source=True),
    ]
    line = "echo hi > /data/file; echo hi > /made/file; cat /data/inner/fixed; "
    line += "echo x 2>/dev/null > /data/inner/fixed || echo no"
    assert await output_of(world, runtime, world.container(line, mounts=mounts)) == ["fixed", "no"]
    assert (shared / "file").read_text() == "hi\n"
    assert (tmp_path / "made/now/file").read_text() == "hi\n"


async def test_read_only_mounts_refuse_writes(world: RuntimeHost, runtime: Runtime, tmp_path: Path) -> None:
    mounts = [
        Mount(type=Mount.TYPE_TMPFS, target="/memory", read_only=True),
        Mount(type=Mount.TYPE_VOLUME, source="data", target="/srv/content", read_only=True),
        Mount(type=Mount.TYPE_VOLUME, target="/nameless", read_only=True),
        Mount(type=Mount.TYPE_BIND, source=str(tmp_path), target="/bind", read_only=True),
    ]
    places = ["/memory", "/srv/content", "/nameless", "/bind"]
    line = f"cat /srv/content/file; for x in {' '.join(places)}; do touch $x/no 2>/dev/null || echo $x; done"
    expected = ["from the image", *places]
    assert await output_of(world, runtime, world.container(line, mounts=mounts)) == expected


async def test_binds_are_recursive_unless_configured_otherwise(
    world: RuntimeHost, runtime: Runtime, tmp_path: Path
) -> None:
    (tmp_path / "below").mkdir()
    mount("tmpfs", tmp_path / "below", "tmpfs")
    try:
        (tmp_path / "below/file").touch()
        both = [
            Mount(type=Mount.TYPE_BIND, source=str(tmp_path), target="/all"),
            Mount(type=Mount.TYPE_BIND, source=str(tmp_path), target="/one", bind_nonrecursive=True),
        ]
        line = "ls /all/below; echo -; ls /one/below; echo -"
        assert await output_of(world, runtime, world.container(line, mounts=both)) == ["file", "-", "-"]
        both = [
            Mount(type=Mount.TYPE_BIND, source=str(tmp_path), target="/fixed", read_only=True),
            Mount(type=Mount.TYPE_BIND, source=str(tmp_path), target="/top", read_only=True, bind_writable_below=True),
        ]
        line = "for x in /fixed /fixed/below /top /top/below; do touch $x/new 2>/dev/null && echo $x; done; true"
        assert await output_of(world, runtime, world.container(line, mounts=both)) == ["/top/below"]
    finally:
        unmount(tmp_path / "below")


@pytest.mark.parametrize(
    ("mount", "message"),
    [
        (Mount(source="/no/such/path", target="/x"), "'/no/such/path' .bind.: there is no such path on this node"),
        (Mount(source="relative", target="/x"), "'relative' .bind.: must be an absolute path"),
        (Mount(source="/etc", target="x"), "invalid mount target 'x': must be an absolute path"),
        (Mount(source="/etc", target="/x/.."), "the root of the container cannot be mounted over"),
        (Mount(source="/proc/nothing", target="/x", bind_create_source=True), "'/proc/nothing' .bind.: "),
        (Mount(source="bad name", target="/x", type=Mount.TYPE_VOLUME), "invalid volume name 'bad name'"),
    ],
)
async def test_invalid_mounts_are_refused(world: RuntimeHost, runtime: Runtime, mount: Mount, message: str) -> None:
    with pytest.raises(BadContainer, match=message):
        await runtime.create(world.container("true", mounts=[mount]))


async def test_a_duplicate_mount_target_is_refused(world: RuntimeHost, runtime: Runtime) -> None:
    mounts = [Mount(type=Mount.TYPE_TMPFS, target=target) for target in ("/x", "/x/")]
    with pytest.raises(BadContainer, match="duplicate mount target '/x'"):
        await runtime.create(world.container("true", mounts=mounts))


async def test_a_mount_overrides_the_generated_hosts_file(world: RuntimeHost, runtime: Runtime, tmp_path: Path) -> None:
    (tmp_path / "hosts").write_text("mine\n")
    mount = Mount(source=str(tmp_path / "hosts"), target="/etc/hosts")
    assert await output_of(world, runtime, world.container("/bin/cat", "/etc/hosts", mounts=[mount])) == ["mine"]


async def test_propagation_out_of_a_container(world: RuntimeHost, runtime: Runtime, tmp_path: Path) -> None:
    place = tmp_path / "place"
    place.mkdir()
    mount = Mount(source=str(place), target="/place", bind_propagation=Mount.PROPAGATION_RSHARED)
    with pytest.raises(BadContainer, match="not on a shared mount"):
        await runtime.create(world.container("true", mounts=[mount]))
    with world.shared(place):
        container = world.container(
            "mkdir /place/in && mount -t tmpfs none /place/in && touch /place/in/file && sleep 1000",
            mounts=[mount],
            capability_add=["SYS_ADMIN"],
        )
        await running(runtime, container)
        await eventually((place / "in/file").exists)


async def test_a_named_volume_is_seeded_from_the_image_and_persists(world: RuntimeHost, runtime: Runtime) -> None:
    mount = Mount(type=Mount.TYPE_VOLUME, source="data", target="/srv/content", volume_labels={"a": "b"})
    line = "cat file; echo more > more; stat -c '%u %a' ."
    first = world.container(line, mounts=[mount], dir="/srv/content")
    assert await output_of(world, runtime, first) == ["from the image", "1000 750"]
    (volume,) = runtime.volumes.all()
    assert (volume.name, volume.labels) == ("data", {"a": "b"})
    with pytest.raises(VolumeInUse, match=f"volume data is used by {first.id}"):
        await runtime.volumes.remove("data")
    await runtime.remove(first.id)
    (world.layers / "base/srv/content/file").write_text("another image\n")
    second = world.container("cat file more", mounts=[mount], dir="/srv/content")
    assert await output_of(world, runtime, second) == ["from the image", "more"]
    await runtime.remove(second.id)
    await runtime.volumes.remove("data")
    assert runtime.volumes.all() == []
    with pytest.raises(VolumeNotFound, match="no such volume: data"):
        await runtime.volumes.remove("data")


async def test_containers_that_create_a_volume_concurrently_share_it(world: RuntimeHost, runtime: Runtime) -> None:
    mount = Mount(type=Mount.TYPE_VOLUME, source="both", target="/srv/content")
    pair = [world.container("cat file; echo x >> all", mounts=[mount], dir="/srv/content") for _ in range(4)]
    answers = await asyncio.gather(*(output_of(world, runtime, one) for one in pair))
    assert answers == [["from the image"]] * 4
    assert (world.state / "volumes/both/_data/all").read_text() == "x\n" * 4


async def test_an_interrupted_copy_from_the_image_restarts(world: RuntimeHost, runtime: Runtime) -> None:
    (world.state / "volumes/half/_data/.flota-fill-1.partial/part").mkdir(parents=True)
    (world.state / "volumes/half/filling").write_text("1")
    mount = Mount(type=Mount.TYPE_VOLUME, source="half", target="/srv/content")
    assert await output_of(world, runtime, world.container("/bin/ls", "-A", "/srv/content", mounts=[mount])) == ["file"]


async def test_volume_subpaths(world: RuntimeHost, runtime: Runtime) -> None:
    data = world.state / "volumes/parts/_data"
    (data / "deep/er").mkdir(parents=True)
    (data / "deep/er/file").write_text("deep\n")
    (data / "outside").symlink_to("/etc")
    mount = Mount(type=Mount.TYPE_VOLUME, source="parts", target="/part", volume_subpath="deep/er")
    assert await output_of(world, runtime, world.container("/bin/cat", "/part/file", mounts=[mount])) == ["deep"]
    single = Mount(type=Mount.TYPE_VOLUME, source="parts", target="/one", volume_subpath="deep/er/file")
    assert await output_of(world, runtime, world.container("/bin/cat", "/one", mounts=[single])) == ["deep"]
    for path in ("nothing", "outside", "../../../etc"):
        mount.volume_subpath = path
        with pytest.raises(BadContainer, match=f"invalid volume-subpath '{path}' of volume parts: No such file"):
            await runtime.create(world.container("true", mounts=[mount]))


async def test_anonymous_volumes_stay_as_long_as_the_log(world: RuntimeHost, runtime: Runtime) -> None:
    image = ImageConfig(volumes=("/srv/content", "/other"))
    line = "cat /srv/content/file; touch /other/file && echo writable"
    container = world.container(line, image=image, read_only=True)
    assert await output_of(world, runtime, container) == ["from the image", "writable"]
    assert runtime.volumes.all() == []
    await runtime.remove(container.id, keep_log=True)
    assert len(list(runtime.anonymous_volumes(container.id).glob("*/_data/file"))) == 2
    await runtime.remove(container.id)
    assert not runtime.anonymous_volumes(container.id).exists()


async def test_a_volume_with_driver_options_mounts_its_device(
    world: RuntimeHost, runtime: Runtime, tmp_path: Path
) -> None:
    device = tmp_path / "device"
    device.mkdir()
    (device / "file").write_text("on the device\n")
    bind = Driver(name="local", options={"type": "none", "o": "bind", "device": str(device)})
    memory = Driver(options={"type": "tmpfs", "device": "tmpfs", "o": "size=1m,mode=700"})
    mounts = [
        Mount(type=Mount.TYPE_VOLUME, source="bound", target="/bound", volume_driver=bind),
        Mount(type=Mount.TYPE_VOLUME, source="memory", target="/memory", volume_driver=memory),
    ]
    container = world.container("cat /bound/file; stat -c %a /memory; touch /memory/file", mounts=mounts)
    assert await output_of(world, runtime, container) == ["on the device", "700"]
    second = world.container("/bin/ls", "/memory", mounts=mounts)
    assert await output_of(world, runtime, second) == ["file"]
    mounts[0].volume_driver.options.clear()
    with pytest.raises(BadContainer, match="volume bound exists on this node with other driver options"):
        await runtime.create(world.container("true", mounts=mounts))
    await runtime.remove(container.id)
    assert (world.state / "volumes/bound/_data/file").exists()
    await runtime.remove(second.id)
    assert list((world.state / "volumes/bound/_data").iterdir()) == []
    assert (device / "file").exists()


@pytest.mark.parametrize(
    ("driver", "message"),
    [
        (Driver(name="rexray"), "invalid driver 'rexray' of volume v1: this node has only local"),
        (Driver(options={"size": "1"}), "unknown driver option 'size' of volume v1"),
        (Driver(options={"type": "tmpfs"}), "driver options of volume v1 without a device"),
        (Driver(options={"type": "ext4", "device": "/no/device"}), "/no/device could not be mounted for volume v1: "),
    ],
)
async def test_invalid_volume_drivers_and_options_are_refused(
    world: RuntimeHost, runtime: Runtime, driver: Driver, message: str
) -> None:
    mount = Mount(type=Mount.TYPE_VOLUME, source="v1", target="/x", volume_driver=driver)
    with pytest.raises(ContainerError, match=message):
        await runtime.create(world.container("true", mounts=[mount]))


async def test_a_file_system_that_the_kernel_does_not_know_is_named(world: RuntimeHost, runtime: Runtime) -> None:
    if "nfs" in Path("/proc/filesystems").read_text() or shutil.which("mount.nfs"):  # noqa: ASYNC240
        pytest.skip("this machine can mount from NFS")
    driver = Driver(options={"type": "nfs", "device": ":/x", "o": "addr=127.0.0.1"})
    mount = Mount(type=Mount.TYPE_VOLUME, source="shared", target="/x", volume_driver=driver)
    words = ":/x could not be mounted for volume shared: the kernel of this node knows no file system 'nfs'"
    with pytest.raises(ContainerError, match=words):
        await runtime.create(world.container("true", mounts=[mount]))


async def test_a_container_cannot_fill_the_nodes_memory_through_its_etc_files(
    world: RuntimeHost, runtime: Runtime
) -> None:
    # Each file has room for 1 MiB beyond its initial content. One more page does not fit.
    line = """
for file in hosts hostname resolv.conf; do
    echo "# mine" >>/etc/$file && tail -n1 /etc/$file
    dd if=/dev/zero of=/etc/$file bs=4k count=256 2>/dev/null && echo fits
    dd if=/dev/zero of=/etc/$file bs=4k count=258 2>/dev/null || echo full
    echo "# small again" >/etc/$file
done
"""
    assert await output_of(world, runtime, world.container(line)) == ["# mine", "fits", "full"] * 3


@pytest.mark.parametrize("places", [["a", "b"], ["a", "a"], ["a", "b/deep/down"]])
def test_a_bundle_is_deleted_without_what_was_mounted_in_it(tmp_path: Path, places: list[str]) -> None:
    data, bundle = tmp_path / "data", tmp_path / "bundle"
    data.mkdir()
    (data / "file").touch()
    try:
        for place in places:
            bind_at(data, "", bundle / place, read_only=False)
        unmount_directories(bundle)
        assert below(bundle) == []
        delete(bundle)
        assert (data / "file").exists()
    finally:
        unmount_below(bundle)


async def test_a_config_behind_a_symlink_is_renewed(world: RuntimeHost, runtime: Runtime) -> None:
    (world.layers / "base/link").symlink_to("srv")
    old, new = (PlacedFile("/link/conf", data, 0, 0, 0o444) for data in (b"old", b"new"))
    container = await running(runtime, world.container("sleep", "1000", files=(old,)))
    assert await runtime.renew_files(container.id, (new,))
    assert (await runtime.execute(container.id, ["cat", "/srv/conf"], limit=60)).output == "new"


async def test_a_user_that_a_mounted_passwd_lacks_has_a_home(world: RuntimeHost, runtime: Runtime) -> None:
    passwd = PlacedFile("/etc/passwd", b"guest:x:7:7::/guest:/bin/sh\n", 0, 0, 0o444)
    assert await output_of(world, runtime, world.container("echo $HOME", user="4321", files=(passwd,))) == ["/"]


async def test_a_generated_file_replaces_a_link_into_a_mount(world: RuntimeHost, runtime: Runtime) -> None:
    (world.layers / "base/etc/hostname").symlink_to("/var/lib/state/hostname")
    container = world.container("cat /etc/hostname", mounts=[Mount(type=Mount.TYPE_TMPFS, target="/var/lib/state")])
    assert await output_of(world, runtime, container) == [container.hostname]
