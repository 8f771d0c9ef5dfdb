"""Pruning on all nodes keeps the images that rollbacks need."""

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from flota.lab import Lab
from tests.cluster.waiting import wait_until

pytestmark = pytest.mark.timeout(600)
COMPOSE = "services: {web: {image: app, build: ., command: sleep 999, deploy: {replicas: 0}}}"


def test_a_lab_does_not_see_that_the_hosts_disk_is_full(make_lab, monkeypatch) -> None:
    monkeypatch.setattr("tests.cluster.labs._MIN_FREE_SHARE", 1)
    lab = make_lab()
    m1 = lab.nodes["m1"]
    m1.flota("service", "create", "--mode", "replicated-job", "--mount", "src=data,dst=/etc", "busybox", "true")
    usage = shutil.disk_usage(m1.disk)
    assert usage.free > 0.99 * usage.total
    lab.down()
    assert not m1.disk.parent.exists()


def test_a_prune_on_all_nodes_keeps_what_rollbacks_need(make_lab: Callable[..., Lab], tmp_path: Path) -> None:
    m1, m2 = make_lab(2).nodes.values()
    (tmp_path / "Dockerfile").write_text("FROM busybox\nCOPY data /\n")
    (tmp_path / "compose.yml").write_text(COMPOSE)

    def change() -> None:
        (tmp_path / "data").write_bytes(os.urandom(1_000_000))

    def images() -> set[str]:
        return set(m1.flota("image", "ls", "--all-nodes", "--no-trunc", "--format", "{{.Node}} {{.ID}}").splitlines())

    change()
    m1.flota("stack", "deploy", "--build", "-c", str(tmp_path / "compose.yml"), "shop")
    deployed = m1.flota("image", "ls", "-q", "--no-trunc", "app").strip()
    # Now only the stack's revision references the image.
    m1.flota("service", "rm", "shop_web")
    built = []
    for node in (m1, m1, m1, m2):
        change()
        built.append(node.flota("image", "build", "-q", "-t", "app", str(tmp_path)).strip())
    m1.flota("service", "create", "-d", "--name", "one", "--replicas", "0", f"app@{built[0]}")
    m1.flota("service", "update", "-d", "--image", "busybox", "one")
    wait_until(lambda: {f"{m2.name} {deployed}", f"{m2.name} {built[0]}"} <= images(), "second copies", step=0.5)
    before = images()
    said = m1.flota("image", "prune", "--all-nodes", "--all", "--force")
    assert before - images() == {f"m1 {built[1]}", f"m1 {built[2]}", f"{m2.name} {built[3]}"}
    assert f"m1 {deployed}" in images()
    assert f"{m2.name}: deleted: {built[3]}" in said
    usage = ("system", "df", "--format", "{{.Node}} {{.BuildCache}}")
    # The cached steps, and 1 MB on each node for the files that it keeps of the last context.
    assert m1.flota(*usage).splitlines() == ["m1 3MB", f"{m2.name} 2MB"]
    m1.flota("image", "prune", "--all-nodes", "--build-cache", "--force")
    assert m1.flota(*usage).splitlines() == ["m1 0B", f"{m2.name} 0B"]
