"""`docker build` on one node, a service on three: no registry, no `image load` elsewhere."""

import asyncio
import json
import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.client.errors import ClientError
from flota.client.images.building import Options, build
from flota.client.session import connect
from flota.client.stacks.building import references_of
from flota.lab import Lab
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until
from tests.needs import require

pytestmark = [
    pytest.mark.timeout(600),
]
ROOT = Path(__file__).resolve().parents[3]
EXAMPLE = ROOT / "stacks/examples/microservices"
DEBIAN = ROOT / ".cache/docker/docker"
# The example's Dockerfile installs Python with apt-get. This base image already has Python, and a no-op apt-get.
SLIM = """FROM busybox AS tools
FROM microservices:1.0
COPY --from=tools /bin/ /bin/
COPY apt-get /usr/bin/
RUN rm -r /srv/app
"""


def test_an_image_is_built_on_one_node_and_runs_on_three(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    lab = make_lab(3)
    for name, text in (
        ("debian:bookworm-slim", "FROM busybox\nRUN echo base > /base\n"),
        ("shop", 'FROM debian:bookworm-slim\nRUN cp /base /shop\nCMD ["tail", "-f", "/shop"]\n'),
    ):
        (tmp_path / "Dockerfile").write_text(text)
        docker(lab.nodes["m1"].run_directory, "build", "-q", "-t", name, str(tmp_path))
    runs_on_three(lab)
    keeps_the_newer_build(lab, tmp_path)
    keeps_the_build_of_its_stack(lab, tmp_path)
    keeps_different_builds_of_one_name(lab, tmp_path)
    asyncio.run(builds_where_the_leader_chooses(lab, tmp_path))


async def builds_where_the_leader_chooses(lab: Lab, folder: Path) -> None:
    """Build on another node, as `stack deploy --build` does for another architecture, through each manager."""
    (folder / "Dockerfile").write_text("FROM shop\nCOPY large /\nRUN wc -c /large /shop\n")
    for number, node in enumerate(lab.nodes.values(), 5):
        (folder / "large").write_bytes(os.urandom(number << 20))
        options, output = Options(platform=f"linux/{os.uname().machine}", base_images=references_of(["shop"])), []
        async with connect(node.host) as session:
            await build(session, folder, None, options, on_output=output.append, keep_files=True, on_other_node=True)
            assert b"%d /large" % (number << 20) in b"".join(output)
            with pytest.raises(ClientError, match="no node can build for riscv64"), session.typed_errors():
                await build(session, folder, None, Options(platform="linux/riscv64"), on_other_node=True)


def keeps_the_newer_build(lab: Lab, folder: Path) -> None:
    """Check that a deploy without --build keeps another node's newer build, until an image is tagged again."""
    m1, m2 = lab.nodes["m1"], lab.nodes["m2"]
    (folder / "compose.yml").write_text("services: {web: {image: web, build: ., deploy: {replicas: 0}}}")
    deploy = ("stack", "deploy", "-d", "-c", str(folder / "compose.yml"), "site")

    def image() -> str:
        return m1.flota("service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "site_web")

    built = []
    for version, node in enumerate((m1, m2)):
        (folder / "Dockerfile").write_text(f"FROM busybox\nENV VERSION={version}\n")
        node.flota(*deploy, "--build")
        built.append(image())
    m1.flota(*deploy)
    assert image() == built[1] != built[0]
    m1.flota("service", "update", "-d", "--image", "web", "site_web")
    assert image() == built[1]
    for wanted in built:
        m1.flota("service", "update", "-d", "--image", wanted.strip(), "site_web")
        assert image() == wanted
    m2.flota(*deploy)
    m1.flota("image", "tag", built[0].strip(), "web")
    m1.flota(*deploy)
    assert image() == built[0]


def keeps_the_build_of_its_stack(lab: Lab, folder: Path) -> None:
    """Check that redeploying production keeps its images and mounts after staging has rebuilt the same tag."""
    m1, file = lab.nodes["m1"], folder / "compose.yml"
    mount = "{type: image, source: app, target: /app}"
    file.write_text(f"services:\n  web: {{image: app, build: ., volumes: [{mount}], deploy: {{replicas: 0}}}}\n")
    deploy = ("stack", "deploy", "-d", "-c", str(file))

    def images(service: str) -> list[str]:
        (found,) = json.loads(m1.flota("service", "inspect", service))
        container = found["Spec"]["TaskTemplate"]["ContainerSpec"]
        return [container["Image"], *(one["Source"] for one in container.get("Mounts", ()))]

    m1.flota(*deploy, "--build", "production")
    built, _ = images("production_web")
    m1.flota(*deploy, "--build", "staging")
    file.write_text(file.read_text() + "  jobs: {image: app, deploy: {replicas: 0}}\n")
    # m1 has the images itself, and m3 learns of them from the leader.
    for node in (m1, lab.nodes["m3"]):
        node.flota(*deploy, "production")
        assert images("production_web") + images("production_jobs") == [built] * 3


def keeps_different_builds_of_one_name(lab: Lab, folder: Path) -> None:
    lines = [f"  {one}: {{image: both, build: {{labels: [role={one}]}}, deploy: {{replicas: 0}}}}\n" for one in "ab"]
    (folder / "compose.yml").write_text("services:\n" + "".join(lines))
    m1, deploy = lab.nodes["m1"], ("stack", "deploy", "-d", "-c", str(folder / "compose.yml"), "pair")
    images = ("service", "inspect", "--format", "{{.Spec.TaskTemplate.ContainerSpec.Image}}", "pair_a", "pair_b")
    m1.flota(*deploy, "--build")
    built = m1.flota(*images)
    m1.flota(*deploy)
    assert m1.flota(*images) == built
    assert len(set(built.split())) == 2


# Most of the time goes into building, packing and unpacking Debian's Python.
@pytest.mark.slow
def test_the_example_is_built_and_runs(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    archive = tmp_path / "base.tar"
    subprocess.run([EXAMPLE / "build", archive], check=True, stdout=subprocess.DEVNULL)
    lab = make_lab(1)
    m1 = lab.nodes["m1"]
    m1.flota("image", "load", "-i", str(archive))
    (tmp_path / "slim").mkdir()
    (tmp_path / "slim/Dockerfile").write_text(SLIM)
    (tmp_path / "slim/apt-get").write_text("#!/bin/sh\n")
    (tmp_path / "slim/apt-get").chmod(0o755)
    docker(m1.run_directory, "build", "-q", "-t", "debian:bookworm-slim", str(tmp_path / "slim"))
    docker(m1.run_directory, "build", "-t", "shop", "--build-arg", "APP_VERSION=3", str(EXAMPLE))
    docker(m1.run_directory, "service", "create", "--name", "shop", "-d", "shop")
    with LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.runs("shop", 1), "it runs")


def runs_on_three(lab: Lab) -> None:
    """The images shop and debian:bookworm-slim, which only m1 has, run on the other nodes too."""
    m1 = lab.nodes["m1"]
    docker(m1.run_directory, "service", "create", "--name", "shop", "--mode", "global", "-d", "shop")
    with LabSwarm(lab) as swarm:
        wait_until(lambda: len(swarm.running("shop")) == 3, "it runs on all three")
        (image,) = {task.spec.container.image for task in swarm.tasks("shop")}
    assert image.startswith("shop:latest@sha256:")
    assert image.endswith(m1.flota("image", "ls", "-q", "--no-trunc", "shop").strip())

    # Create the service on a node that has no image of that name.
    done = lab.nodes["m3"].flota("service", "create", "--name", "again", "-d", "debian:bookworm-slim", "sleep", "1000")
    assert "Warning" not in done
    with LabSwarm(lab) as swarm:
        wait_until(lambda: len(swarm.running("again")) == 1, "it runs")


def docker(run_directory: Path, *words: str) -> str:
    """Run Docker's CLI and return its stdout."""
    require("docker")
    environment = {"DOCKER_BUILDKIT": "0", "DOCKER_HOST": f"unix://{run_directory}/flota/docker.sock"}
    done = subprocess.run(
        [DEBIAN, *words], env=os.environ | environment, capture_output=True, text=True, timeout=120, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout
