"""A node asks its Docker for volumes, and is not held up by it."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from flota.worker.volumes import docker_volumes
from flota.worker.volumes.docker_volumes import held_by_docker


@asynccontextmanager
async def docker(root, answer):
    """Serve `answer(request line)` at Docker's socket below `root`. Yields the request lines."""
    asked = []

    async def serve(reader, writer):
        asked.append(await reader.readline())
        writer.write(answer(asked[-1]))
        await reader.read()
        writer.close()

    (root / "run").mkdir()
    async with await asyncio.start_unix_server(serve, root / "run/docker.sock"):
        yield asked


def has_data(line):
    return b"HTTP/1.0 200 OK\r\n" if line.startswith(b"GET /volumes/data ") else b"HTTP/1.0 404 Not Found\r\n"


async def test_docker_is_asked_for_each_name(tmp_path):
    assert await held_by_docker(["data"], tmp_path) == []
    async with docker(tmp_path, has_data):
        assert await held_by_docker(["cache", "data", "data HTTP/1.0"], tmp_path) == ["data"]


@pytest.mark.parametrize("answer", [b"", b"\n", b"x" * 100_000], ids=["hangs", "empty", "endless"])
async def test_a_broken_docker_has_no_volumes(tmp_path, monkeypatch, answer):
    monkeypatch.setattr(docker_volumes, "_TIMEOUT", 0.2)
    async with docker(tmp_path, lambda _: answer):
        assert await held_by_docker(["data"], tmp_path) == []


@pytest.mark.parametrize("marker", ["run/systemd/system", "run/flota.sock"], ids=["stopped", "flota's own"])
async def test_a_socket_without_a_running_docker_is_left_alone(tmp_path, marker):
    (tmp_path / "var/lib/docker/volumes/old").mkdir(parents=True)
    async with docker(tmp_path, has_data) as asked:
        (tmp_path / marker).mkdir(parents=True)
        assert (await held_by_docker(["data", "old"], tmp_path), asked) == (["old"], [])
