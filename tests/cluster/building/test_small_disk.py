"""Builds on a disk with space for only a few images, and image removal on a full disk."""

import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from pathlib import Path

import pytest

from flota.rpc.errors import ResourceExhausted
from flota.worker.images.index.index import Index
from flota.worker.images.removal import gc_policy
from flota.worker.images.removal.garbage_collection import needs_unknown
from flota.worker.images.removal.gc_policy import Rules
from flota.worker.runtime.filesystem import mounts
from tests.cluster.building.node import Node
from tests.cluster.runtime.world import private_mounts

DOCKERFILE = "FROM busybox\nRUN date >/slow\nCOPY data /"


@pytest.fixture
def small(tmp_path: Path) -> Iterator[Node]:
    with private_mounts():
        (tmp_path / "state").mkdir()
        mounts.mount("tmpfs", tmp_path / "state", "tmpfs", 0, "size=16m")
        node = Node(tmp_path, rules=Rules())
        try:
            yield node
        finally:
            node.close()


@pytest.mark.parametrize("count", [25, pytest.param(1000, marks=[pytest.mark.soak, pytest.mark.timeout(1800)])])
def test_repeated_builds_succeed_and_images_in_use_are_kept(small: Node, count: int) -> None:
    built: list[str] = []

    async def needs(references: list[str]) -> list[str]:
        return [one for one in references if one in (built[0], *built[-2:])]

    small.images.ask_for_needs(needs)
    for _ in range(count):
        one = small.build(DOCKERFILE, {"data": os.urandom(1 << 20)}, references=["app"])
        assert one.output.count("Using cache") == bool(built)
        built.append(one.id)
    assert {built[0], *built[-2:]} <= {image.id for image in small.images.images()}


def test_pruning_works_on_a_full_disk_and_keeps_images_that_may_be_needed(small: Node) -> None:
    first, second = (small.build(DOCKERFILE, {"data": os.urandom(1 << 20)}).id for _ in range(2))

    def fill() -> None:
        with suppress(OSError), (small.directory / "state/junk").open("ab", buffering=0) as junk:
            while True:
                junk.write(bytes(4096))

    fill()
    small.images.ask_for_needs(needs_unknown)
    answer = small.run(small.images.prune(lambda record, config: True, all=False))
    assert not answer.deleted
    assert answer.note.startswith("kept 2 images that no registry has: no manager says")
    for image in (first, second):
        fill()
        assert image in small.run(small.images.remove(image)).deleted
    fill()
    assert small.run(small.builder.prune_cache()) > 2 << 20
    index = Index.read(small.directory / "state/images/index.json")
    assert (len(index.images), len(index.layers), index.steps) == (1, 1, {})


@pytest.mark.parametrize(
    ("last", "size"),
    [
        ("RUN busybox head -c 4500000 /dev/urandom >big", 0),
        ("COPY data copy", 3_500_000),
        ("COPY data copy", 1_500_000),
    ],
    ids=["run", "context", "copy"],
)
def test_a_build_that_fills_the_disk_frees_space_and_continues(small: Node, monkeypatch, last: str, size: int) -> None:
    """Disk usage starts below the high watermark, so nothing is removed before the build."""
    monkeypatch.setattr(gc_policy, "MOMENT", -1.0)
    monkeypatch.setattr(gc_policy.Disk, "surplus", lambda disk, rules: disk.used * (rules.high == 1))
    while shutil.disk_usage(small.directory / "state").free > 4_200_000:
        small.build("FROM busybox\nCOPY data /", {"data": os.urandom(900_000)})
    built = small.build(f"FROM busybox\nWORKDIR app\nRUN date >slow\n{last}", {"data": os.urandom(size)})
    assert "the disk was full" in built.output
    assert (built.config["WorkingDir"], len(built.files)) == ("/app", 3)
    with pytest.raises(ResourceExhausted, match="exit status 1, and no space is left"):
        small.build("FROM busybox\nRUN cat /dev/zero >big")
    assert small.left() == []


def test_a_cache_mount_is_not_collected_between_two_steps(small: Node) -> None:
    disk = shutil.disk_usage(small.directory / "state")
    (small.directory / "state/data").write_bytes(bytes(disk.total * 87 // 100 - disk.used))
    mount = "RUN --mount=type=cache,target=/work"
    built = small.build(f"FROM busybox\n{mount} echo compiled >/work/out\n{mount} cp /work/out /out")
    assert built.text("/out") == "compiled"
    small.run(small.images.free_up_space())
    assert not os.listdir(small.directory / "state/builds/cache/mounts")


class Revisions:
    """Managers that need every image in `built`, and can roll back to the last but one without `--to`."""

    def __init__(self, node: Node) -> None:
        self.built: list[str] = []
        self.removed: list[str] = []
        self.is_reachable = True
        self._node = node
        node.images.ask_for_needs(self.needed_images, revisions=self)

    async def needed_images(self, references: list[str], recent_only: bool = False) -> list[str]:
        return [name for name in references if name in (self.built[-2:] if recent_only else self.built)]

    async def record_removed_images(self, references: list[str]) -> bool:
        if self.is_reachable:
            self.removed += references
        return self.is_reachable

    def deploy(self, size: int = 1_500_000) -> None:
        dockerfile = f"FROM busybox\nRUN head -c {size} /dev/urandom >/revision-{len(self.built)}"
        self.built.append(self._node.build(dockerfile, references=["app"]).id)

    def kept(self) -> list[str]:
        return [image_id for image_id in self.built if image_id in {image.id for image in self._node.images.images()}]


def test_the_oldest_revisions_give_way_to_new_builds_but_never_the_last_two(small: Node) -> None:
    revisions = Revisions(small)
    while not revisions.removed:
        revisions.deploy()
    assert revisions.removed == revisions.built[:1]
    assert revisions.kept() == revisions.built[1:]
    for _ in range(3):
        revisions.deploy()
    assert revisions.kept() == revisions.built[len(revisions.removed) :]
    with pytest.raises(ResourceExhausted):
        revisions.deploy(30_000_000)
    assert revisions.kept() == revisions.built[-2:]


def test_no_revision_gives_way_unless_the_managers_have_recorded_that(small: Node) -> None:
    revisions = Revisions(small)
    revisions.is_reachable = False
    while not small.run(small.images.is_short_of_space()):
        revisions.deploy()
    assert len(revisions.built) > 2
    with pytest.raises(ResourceExhausted):
        revisions.deploy(30_000_000)
    assert revisions.kept() == revisions.built


def test_a_build_that_fills_a_disk_with_enough_space_fails_alone(small: Node) -> None:
    revisions = Revisions(small)
    for _ in range(4):
        revisions.deploy(100_000)
    for _ in range(2):
        with pytest.raises(ResourceExhausted):
            small.build("FROM busybox\nRUN head -c 3000000 /dev/urandom >first\nRUN cat /dev/zero >big")
    assert (revisions.kept(), revisions.removed) == (revisions.built, [])


def test_builds_go_on_if_several_revisions_share_their_largest_layer(small: Node) -> None:
    revisions = Revisions(small)
    for packages, commit in product(range(8), range(2)):
        dockerfile = f"FROM busybox\nRUN head -c 1900000 /dev/urandom >/packages-{packages}\nRUN echo {commit} >/app"
        revisions.built.append(small.build(dockerfile, references=["app"]).id)
    assert revisions.removed
