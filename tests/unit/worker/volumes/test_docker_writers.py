"""A container of Docker that writes to a task's folder is a node condition."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from flota.admin.take_over.journal import Journal, Journals, Phase
from flota.base import conditions
from flota.specs.access.ownership import STACK
from flota.v1.objects_pb2 import Task
from flota.v1.types_pb2 import Mount
from flota.worker.volumes.docker_writers import DockerWriters


@pytest.fixture(autouse=True)
def folders(tmp_path):
    for name in ("run", "srv/db/part", "srv/db2", "volumes/v/_data"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "link").symlink_to("srv/db")
    yield
    conditions.retain(conditions.Code.SECOND_WRITER)


@asynccontextmanager
async def docker(root, mounts, volumes=(), others=()):
    async def serve(reader, writer):
        containers = [{"Names": ["/web/link", "/old"], "Mounts": mounts}, *others]
        body = containers if b"/containers/json" in await reader.readuntil(b"\r\n\r\n") else {"Volumes": volumes}
        writer.write(b"HTTP/1.0 200 OK\r\n\r\n" + json.dumps(body).encode())
        writer.close()

    async with await asyncio.start_unix_server(serve, root / "run/docker.sock"):
        yield


async def reported(root, **mount):
    mount = {"type": Mount.TYPE_BIND, "source": str(root / "srv/db")} | mount
    task = Task(id="t", spec={"container": {"mounts": [mount]}}, service_annotations={"labels": {STACK: "shop"}})
    await DockerWriters(lambda: [task], lambda name: root / "volumes" / name / "_data", root, root).check()
    listed = [found for found in conditions.listed() if found.code == conditions.Code.SECOND_WRITER]
    return {found.subject: "advice" if found.degraded else "critical" for found in listed}


def bind(path, writes=True):
    return {"Type": "bind", "Source": str(path), "RW": writes}


@pytest.mark.parametrize(
    ("path", "severity"),
    [("srv/db", "critical"), ("link", "critical"), ("srv/db/part", "advice"), ("srv", ""), ("srv/db2", ""), ("no", "")],
)
async def test_the_same_folder_is_critical_and_a_part_of_it_is_advice(tmp_path, path, severity):
    async with docker(tmp_path, [bind(tmp_path / path)]):
        assert await reported(tmp_path) == ({"old": severity} if severity else {})


@pytest.mark.parametrize(
    ("stack", "recorded", "severity"),
    [
        ("shop", ["srv/db"], "critical"),
        # An earlier release has recorded no folders.
        ("shop", None, "critical"),
        # The mount was added after the take-over, or another stack was taken over.
        ("shop", ["srv/db2"], "advice"),
        ("blog", None, "advice"),
    ],
)
async def test_a_part_of_a_taken_over_folder_is_critical(tmp_path, stack, recorded, severity):
    journals = Journals(str(tmp_path))
    sources = recorded and [str(tmp_path / folder) for folder in recorded]
    with journals.locked(stack):
        journals.write(stack, Journal(Phase.DONE, used_in_place=sources))
    async with docker(tmp_path, [bind(tmp_path / "srv/db/part")]):
        assert await reported(tmp_path) == {"old": severity}


async def test_advice_never_displaces_a_second_writer(tmp_path):
    part = bind(tmp_path / "srv/db/part")
    others = [{"Names": [f"/app{number}"], "Mounts": [part]} for number in range(conditions.MAX_LISTED)]
    async with docker(tmp_path, [part, bind(tmp_path / "srv/db"), part], others=others):
        assert await reported(tmp_path) == {"old": "critical"}


async def test_readers_do_not_count_and_the_condition_ends(tmp_path):
    async with docker(tmp_path, mounts := [bind(tmp_path / "srv/db")]):
        assert not await reported(tmp_path, read_only=True)
        assert not await reported(tmp_path, source="/")
        assert await reported(tmp_path)
        mounts[0]["RW"] = False
        assert not await reported(tmp_path)


async def test_volumes_count_on_both_sides(tmp_path):
    volume = {"Name": "d", "Mountpoint": "/none", "Options": {"o": "bind", "device": str(tmp_path / "volumes/v/_data")}}
    async with docker(tmp_path, [{"Type": "volume", "Name": "d", "RW": True}], [volume]):
        assert await reported(tmp_path, type=Mount.TYPE_VOLUME, source="v")
        volume |= {"Options": None, "Mountpoint": str(tmp_path / "srv/db/part")}
        assert not await reported(tmp_path)


async def test_a_bad_answer_keeps_the_condition_and_an_ended_docker_clears_it(tmp_path):
    async with docker(tmp_path, mounts := [bind(tmp_path / "srv/db")]):
        assert await reported(tmp_path)
        mounts[0].clear()
        assert await reported(tmp_path)
    assert not await reported(tmp_path)


async def test_a_node_without_docker_does_not_even_list_its_tasks(tmp_path):
    await DockerWriters(lambda: pytest.fail("the tasks were listed"), tmp_path.joinpath, tmp_path, tmp_path).check()
