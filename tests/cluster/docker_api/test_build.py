"""Images built on a node: with docker's own client, with docker-py, with `flota image build`."""

import io
import os
import re
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from docker.errors import APIError, BuildError

from flota.lab import Lab
from tests.cluster.docker_api.transcripts import DEBIAN, ROOT
from tests.cluster.waiting import wait_until
from tests.needs import TOOLS, require

pytestmark = [
    pytest.mark.timeout(600),
    pytest.mark.xdist_group("gateway"),
]
BUILDX = ROOT / ".cache/buildx/bin"
DOCKERFILE = """
ARG BASE=nowhere.example.com/none
FROM $BASE AS made
ARG WORD=none
COPY . /context
RUN echo "built with $WORD" >/greeting; ls -A /context | tr '\\n' ' ' >>/greeting

FROM made AS more
RUN true

FROM busybox
COPY --from=more /greeting /greeting
STOPSIGNAL KILL
CMD ["sh", "-c", "cat /greeting; exec sleep 1000"]
"""


@pytest.fixture(autouse=True)
def _images_go(client: Any) -> Iterator[None]:
    """Remove the images that the test built, because other tests of this lab count its images."""
    before = {tag for image in client.images.list() for tag in image.tags}
    yield
    for tag in {tag for image in client.images.list() for tag in image.tags} - before:
        client.images.remove(tag, force=True)
    client.images.prune()


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "Dockerfile").write_text(DOCKERFILE)
    (tmp_path / "kept").write_text("x")
    (tmp_path / "secret").write_text("x")
    (tmp_path / ".dockerignore").write_text("secret\nDockerfile\n.dockerignore\n")
    return tmp_path


def test_docker_build_creates_an_image_that_a_service_runs(swarm: Lab, client: Any, project: Path) -> None:
    require("docker")
    node = swarm.nodes["m1"]
    environment = {"DOCKER_BUILDKIT": "0", "DOCKER_HOST": f"unix://{node.run_directory}/flota/docker.sock"}
    arguments = ("--build-arg", "WORD=care", "--build-arg", "BASE=busybox", "--label", "a=b")
    done = subprocess.run(
        [DEBIAN, "build", "-t", "greeter:1", "-t", "greeter:2", *arguments, project],
        env=os.environ | environment, capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert "Successfully built " in done.stdout
    assert done.stdout.endswith("Successfully tagged greeter:1\nSuccessfully tagged greeter:2\n")
    assert client.images.get("greeter:2").labels == {"a": "b"}
    service = client.services.create("greeter:1", name="greeter")
    wait_until(lambda: b"".join(service.logs(stdout=True)) == b"built with care\nkept ", "the service greets")


@pytest.mark.parametrize("client_name", ["docker", "docker-newest"])
def test_clients_without_buildx_take_the_classic_builder(swarm: Lab, project: Path, client_name: str) -> None:
    require(client_name)
    program = str(TOOLS[client_name])
    (project / "Dockerfile").write_text("FROM busybox\n")
    host = {"DOCKER_HOST": f"unix://{swarm.nodes['m1'].run_directory}/flota/docker.sock", "HOME": str(project)}
    environment = {key: value for key, value in os.environ.items() if key != "DOCKER_BUILDKIT"} | host
    # Docker 20.10 has BuildKit's protocol built in.
    for chosen in ({}, {"DOCKER_BUILDKIT": "1"}) if program == str(DEBIAN) else ({},):
        done = subprocess.run(
            [program, "build", "-q", project], env=environment | chosen, capture_output=True, text=True, timeout=120,
            check=False,
        )  # fmt: skip
        assert (done.returncode, done.stdout.startswith("sha256:")) == (0, True), done.stderr


@pytest.mark.needs("buildx")
def test_clients_with_buildx_need_no_setting(swarm: Lab, client: Any, project: Path) -> None:
    """Docker's newest client, with the plugin that Docker's packages install."""
    plugins = project.parent / "config/cli-plugins"
    plugins.mkdir(parents=True)
    (plugins / "docker-buildx").symlink_to(BUILDX / "docker-buildx")
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": str(project.parent),
        "DOCKER_CONFIG": str(plugins.parent),
        "DOCKER_HOST": f"unix://{swarm.nodes['m1'].run_directory}/flota/docker.sock",
    }

    def docker(*words: str, status: int = 0) -> str:
        done = subprocess.run(
            [BUILDX / "docker", *words], cwd=project, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, timeout=120, check=False,
        )  # fmt: skip
        assert done.returncode == status, done.stdout
        return done.stdout

    (project.parent / "token").write_text("12345")
    (project / "Dockerfile").write_text(
        "ARG BASE\nFROM $BASE\nCOPY . /context\n"
        "RUN --mount=type=secret,id=token cat /run/secrets/token /etc/hosts >/greeting; ls -A /context >>/greeting\n"
    )
    arguments = ("--build-arg", "BASE=busybox", "--secret", "id=token,src=../token", "--add-host", "far:192.0.2.7")
    said = docker("build", "-t", "newest:1", *arguments, "--progress", "plain", ".")
    assert "[2/3] COPY . /context" in said
    assert "naming to docker.io/library/newest:1" in said
    greeting = client.containers.run("newest:1", "cat /greeting", remove=True).decode()
    assert greeting.startswith("12345")
    assert "\n192.0.2.7\tfar\n" in greeting
    assert greeting.endswith("\nkept\n")
    # bake builds both images at once. They share a session for the files, and each has a session for its secrets.
    (project / "compose.yml").write_text("""
services:
  one: {image: "one:1", build: {context: ., dockerfile_inline: FROM busybox, labels: [a=b]}}
  two:
    image: two:1
    build:
      context: .
      secrets: [token]
      dockerfile_inline: |
        FROM busybox
        RUN --mount=type=secret,id=token grep 12345 /run/secrets/token
secrets: {token: {file: ../token}}
""")
    docker("buildx", "bake", "-f", "compose.yml", "--allow", "fs.read=..")
    assert [client.images.get(name).labels for name in ("one:1", "two:1")] == [{"a": "b"}, {}]
    (project.parent / "more").mkdir()
    (project.parent / "more/file").write_text("further")
    (project / "Dockerfile").write_text(
        "FROM busybox\nARG ID=token\nCOPY --from=more file /seen\n"
        "RUN --mount=type=secret,id=$ID,env=T echo $T $(grep node /etc/hosts) $(ls /sys/class/net) >>/seen\n"
        "RUN --network=none ls /sys/class/net >>/seen\n"
    )
    more = ("--build-context", "more=../more", "--add-host", "node:host-gateway")
    docker("build", "-t", "newest:2", "--secret", "id=token,src=../token", *more, ".")
    seen = client.containers.run("newest:2", "cat /seen", remove=True)
    assert re.fullmatch(rb"further12345 (?!127)[\d.]+ node eth0 lo\nlo\n", seen)
    (project / "Dockerfile").write_text("FROM busybox\nRUN echo before; exit 7\n")
    said = docker("buildx", "build", "--load", "--progress", "plain", ".", status=1)
    assert "before\n" in said
    assert "failed to solve: the build failed" in said
    assert "invalid output 'local'" in docker("build", "--output", "out", ".", status=1)
    assert "flota" in docker("buildx", "du")
    docker("builder", "prune", "--force")
    assert client.df()["BuilderSize"] == 0


@pytest.mark.needs("compose-1")
def test_docker_compose_build(swarm: Lab, client: Any, project: Path) -> None:
    (project / "compose.yml").write_text(
        "services: {web: {image: 'composed:1', build: {context: ., target: made, args: {BASE: busybox, WORD: two}}}}"
    )
    environment = {
        "DOCKER_BUILDKIT": "0",
        "COMPOSE_DOCKER_CLI_BUILD": "0",
        "DOCKER_HOST": f"unix://{swarm.nodes['m1'].run_directory}/flota/docker.sock",
    }
    done = subprocess.run(
        ["docker-compose", "-f", project / "compose.yml", "build"],
        env=os.environ | environment, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    assert client.containers.run("composed:1", "cat /greeting", remove=True).startswith(b"built with two\n")


def test_flota_image_build(swarm: Lab, project: Path) -> None:
    node = swarm.nodes["m1"]
    built = node.flota(
        "image", "build", "-q", "--target", "made", "--build-arg", "BASE=busybox", "-t", "m", str(project)
    )
    assert node.flota("image", "ls", "-q", "--no-trunc", "m").strip() == built.strip()


def test_unchanged_steps_are_cached_until_the_cache_is_pruned(swarm: Lab, client: Any, project: Path) -> None:
    (project / "Dockerfile").write_text(
        "FROM busybox\nRUN date +%s%N >/when\nRUN --mount=type=secret,id=token wc -c </run/secrets/token >/size\n"
    )
    (project / "token").write_text("12345")
    node = swarm.nodes["m1"]
    secret = ("--secret", f"id=token,src={project}/token")

    def build(*flags: str) -> tuple[str, bool]:
        said = node.flota("image", "build", *secret, *flags, str(project))
        return said.splitlines()[-1], "Using cache" in said

    first, cached = build("--no-cache", "-t", "once")
    assert not cached
    (project / "token").touch()
    assert build("-t", "twice") == (first, True)
    assert client.containers.run("once", "cat /size", remove=True).strip() == b"5"
    assert build("--no-cache") != (first, True)
    assert client.df()["BuilderSize"] > 0
    assert client.api.prune_builds()["SpaceReclaimed"] > 0
    assert client.df()["BuilderSize"] == 0
    assert build()[0] != first


def test_a_failed_build_reports_the_cause(client: Any, project: Path) -> None:
    (project / "Dockerfile").write_text("FROM busybox\nRUN echo before; exit 7\n")
    with pytest.raises(BuildError, match="exit status 7") as failure:
        client.images.build(path=str(project))
    assert any("before" in line.get("stream", "") for line in failure.value.build_log)
    for options, said in (
        ({"fileobj": io.BytesIO(b"no tar at all"), "custom_context": True}, "the context is no tar archive"),
        ({"path": str(project), "dockerfile": "nope"}, "invalid dockerfile 'nope': there is no such file"),
        ({"path": "https://example.com/a.git"}, "invalid remote "),
    ):
        with pytest.raises(APIError, match=said):
            client.images.build(**options)


def test_a_build_is_cancelled_and_cleaned_up_when_the_client_disconnects(swarm: Lab, project: Path) -> None:
    (project / "Dockerfile").write_text("FROM busybox\nRUN echo it runs; exec sleep 98765\n")
    node = swarm.nodes["m1"]
    environment = os.environ | {"FLOTA_HOST": node.host}
    going = subprocess.Popen(
        [sys.executable, "-m", "flota.cli", "image", "build", project],
        env=environment,
        stdout=subprocess.PIPE,
        text=True,
    )
    assert going.stdout is not None
    deadline = threading.Timer(60, going.kill)
    deadline.start()
    try:
        assert any("it runs" in line and "RUN" not in line for line in going.stdout)
        assert "98765" in node.exec(["ps", "-ef"]).stdout
    finally:
        deadline.cancel()
        going.kill()
        going.wait()
        going.stdout.close()
    wait_until(lambda: "98765" not in node.exec(["ps", "-ef"]).stdout, "what the build began has ended")
    wait_until(lambda: os.listdir(node.disk / "flota/builds") == ["cache"], "its files are gone")
    (project / "Dockerfile").write_text("FROM busybox\nRUN true\n")
    assert node.flota("image", "build", "-q", str(project)).startswith("sha256:"), "the next one begins anew"
