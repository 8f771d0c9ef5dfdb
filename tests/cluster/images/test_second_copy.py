"""An image that no registry has outlives its node; registry settings of the swarm reach the nodes."""

from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.swarm import LabSwarm
from tests.cluster.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_an_image_outlives_the_node_that_built_it(make_lab: Callable[..., Lab], tmp_path: Path, monkeypatch) -> None:
    # Resolve short names to each node's own loopback instead of docker.io.
    (tmp_path / "registries.conf").write_text('[[registry]]\nprefix = "docker.io"\nlocation = "127.0.0.1:1"\n')
    monkeypatch.setenv("CONTAINERS_REGISTRIES_CONF", str(tmp_path / "registries.conf"))
    lab = make_lab(1, 2)
    m1, w1, w2 = (lab.nodes[name] for name in ("m1", "w1", "w2"))

    def build(node, name: str) -> str:
        (tmp_path / "Dockerfile").write_text(f'FROM busybox\nLABEL name={name}\nCMD ["sleep", "999"]\n')
        return node.flota("image", "build", "-q", "-t", name, str(tmp_path)).strip()

    def has(node, image_id: str) -> bool:
        return image_id in node.flota("image", "ls", "-q", "--no-trunc")

    app, tagged, private = build(w1, "app"), build(w1, "tagged"), build(m1, "private")
    create = ("service", "create", "-d", "--replicas", "0", "--name")
    m1.flota(*create, "private", "--constraint", "node.role==manager", "private")
    m1.flota(*create, "app", f"app@{app}")
    m1.flota(*create, "tagged", "--no-resolve-image", "tagged")
    wait_until(lambda: has(m1, app) and has(m1, tagged), "copies on the manager", step=0.5)
    m1.flota("image", "prune", "--all-nodes", "--all", "--force")
    assert not has(w2, app), "two are enough"

    lab.kill("w1")
    wait_until(lambda: has(w2, app) and has(w2, tagged), "second copies again", step=0.5)
    assert not has(w2, private), "its service may not run there"
    m1.flota("service", "scale", "-d", "app=1", "tagged=1")
    with LabSwarm(lab) as swarm:
        wait_until(lambda: swarm.running("app") and swarm.running("tagged"), "both run")

    m1.flota("swarm", "update", "--registry-mirror", "http://127.0.0.1:9", "--insecure-registry", "10.0.0.0/8")

    def has_asked_mirror() -> bool:
        w2.flota("image", "pull", "absent", check=False)
        return "127.0.0.1:9" in Path(w2.disk, "log").read_text()

    wait_until(has_asked_mirror, "the worker knows the mirror", step=0.5)
