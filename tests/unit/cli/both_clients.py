"""Deploys a file with flota's command or with Docker's."""

import subprocess
from pathlib import Path

import pytest
from aiohttp import web

from flota.docker_api.backend import Backend
from flota.docker_api.endpoints.routes import ROUTES
from flota.docker_api.server import application
from tests.unit.cli.conftest import Ran
from tests.unit.cli.stacks import deploy, write

DOCKER = Path(__file__).parents[3] / ".cache/docker/docker"
CLIENTS = pytest.mark.parametrize("client", ["flota", "docker"])


@pytest.fixture
def docker(swarm, tmp_path):
    async def serve():
        backend = Backend(swarm.host)
        runner = web.AppRunner(application(backend, ROUTES, lambda _: None))
        await runner.setup()
        await web.UnixSite(runner, tmp_path / "d").start()
        return backend, runner

    def docker(*argv: str) -> Ran:
        command = [DOCKER, "--config", tmp_path, "-H", f"unix://{tmp_path}/d", *argv]
        done = subprocess.run(command, capture_output=True, text=True, env={}, timeout=60, check=False)
        return Ran(done.returncode, done.stdout, done.stderr)

    backend, runner = swarm.run(serve())
    yield docker
    swarm.run(runner.cleanup())
    swarm.run(backend.close())


@pytest.fixture
def send(client, flota, docker, tmp_path):

    def send(services: str, *flags: str, rest: str = "", volumes: str = "data: ") -> Ran:
        file = write(tmp_path, f"version: '3.8'\nservices: {{{services}}}\nvolumes: {{{volumes}}}\n{rest}")
        flags = (*flags, "--resolve-image", "never")
        if client == "docker":
            return docker("stack", "deploy", "-c", str(file), *flags, "shop")
        return deploy(flota, file, "--detach", *flags)

    return send


def names(swarm) -> list[str]:
    return sorted(service.spec.annotations.name.removeprefix("shop_") for service in swarm.cluster.store.services)
