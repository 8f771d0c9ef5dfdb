"""The leader's checks of a move's target node, answered by the worker's real code."""

import os
import stat
from types import SimpleNamespace

import pytest

from flota.manager.volumes.handover.needs import needs_host_paths
from flota.manager.volumes.moves.nodes import CalledTransferNodes
from flota.rpc.errors import FailedPrecondition
from flota.specs.syntax.mounts import parse_mount
from flota.v1.objects_pb2 import Node, Task
from flota.worker.runtime.filesystem import engine_socket
from flota.worker.volumes.copy_store import Copies
from flota.worker.volumes.store import Volumes
from flota.worker.volumes.transfer import requirements
from flota.worker.volumes.transfer.calls import TransferCalls

NODE = Node(id="n2", description={"hostname": "w1"})
BIND_VOLUME = "source=wal,target=/wal,volume-opt=type=none,volume-opt=o=bind,volume-opt=device="


@pytest.fixture
def fetched():
    """The images that the target was asked for, with their credentials."""
    return {}


@pytest.fixture
def nodes(tmp_path, fetched):
    async def provide(reference, credentials, service_id):
        fetched[reference] = await credentials()

    worker = TransferCalls(
        Copies(Volumes(tmp_path / "volumes")),
        SimpleNamespace(provide=provide),
        None,
    )

    async def ask(node_id, method, request, kind):
        return await getattr(worker, method.rpartition("/")[2])(request, None)

    async def no_credentials(image):
        return ""

    return CalledTransferNodes(SimpleNamespace(ask=ask), no_credentials)


def task_with(*mounts, **container):
    return Task(spec={"container": {"mounts": [parse_mount(one) for one in mounts], **container}})


async def test_a_tasks_device_must_exist_on_the_target(nodes, tmp_path):
    await nodes.check_task(NODE, task_with(devices=[{"source": "/dev/null"}]))
    (tmp_path / "file").touch()
    for name, reason in (("missing", "is not on this node"), ("file", "is no device"), ("", "there is no device in")):
        task = task_with(devices=[{"source": str(tmp_path / name)}])
        assert needs_host_paths(task)
        with pytest.raises(FailedPrecondition, match=reason):
            await nodes.check_task(NODE, task)


async def test_a_volumes_templated_device_is_expanded_for_the_target(nodes, tmp_path):
    task = task_with(f"{BIND_VOLUME}{tmp_path}/{{{{.Node.Hostname}}}}")
    assert needs_host_paths(task)
    with pytest.raises(FailedPrecondition, match=f"the device of volume wal, {tmp_path}/w1, is not on this node"):
        await nodes.check_task(NODE, task)
    (tmp_path / "w1").mkdir()
    await nodes.check_task(NODE, task)


@pytest.mark.parametrize("device", [":/export", "//server/share"])
async def test_a_network_share_is_not_checked_as_a_local_path(nodes, device):
    await nodes.check_task(NODE, task_with(f"source=share,target=/data,volume-opt=type=nfs,volume-opt=device={device}"))


async def test_mounted_images_are_fetched_and_only_their_own_registry_gets_the_credentials(nodes, fetched):
    images = ("registry.example/site:3", "other.example/fonts:1")
    mounts = (f"type=image,source={image},target=/{index}" for index, image in enumerate(images))
    await nodes.fetch_image(NODE.id, task_with(*mounts, image="registry.example/db:1", registry_auth="secret"))
    assert fetched == {"registry.example/db:1": "secret", images[0]: "secret", images[1]: ""}


async def test_only_a_foreign_socket_at_dockers_path_is_another_engine(nodes, tmp_path, monkeypatch):
    path, own = tmp_path / "docker.sock", tmp_path / "flota"
    for module in (engine_socket, requirements):
        monkeypatch.setattr(module, "DOCKER_SOCKETS", (str(path),))
    task = task_with(f"type=bind,source={path},target=/docker.sock")
    assert not (await nodes.check_task(NODE, task)).has_other_engine
    os.mknod(path, stat.S_IFSOCK)
    assert (await nodes.check_task(NODE, task)).has_other_engine
    own.mkdir()
    (own / "flota.sock").touch()
    path.symlink_to(path.rename(own / "docker.sock"))
    assert not (await nodes.check_task(NODE, task)).has_other_engine


@pytest.mark.parametrize(("file_system", "is_shared"), [("", False), ("nfs", True), ("fuse.glusterfs", True)])
async def test_only_a_source_without_data_of_the_node_is_shared(nodes, tmp_path, monkeypatch, file_system, is_shared):
    if file_system:
        monkeypatch.setattr("flota.base.files.file_systems.file_system_of", lambda path: file_system)
    os.mknod(tmp_path / "socket", stat.S_IFSOCK)
    sources = [str(tmp_path / "socket"), "/dev/null", str(tmp_path)]
    answer = await nodes.check_task(NODE, task_with(*(f"type=bind,source={one},target=/data" for one in sources)))
    assert answer.shared_sources == (sources if is_shared else sources[:2])


async def test_a_bind_source_must_exist_unless_it_is_created(nodes, tmp_path):
    mount = f"type=bind,source={tmp_path}/missing,target=/data"
    await nodes.check_task(NODE, task_with(f"{mount},bind-create-src"))
    with pytest.raises(FailedPrecondition, match="missing"):
        await nodes.check_task(NODE, task_with(mount))
