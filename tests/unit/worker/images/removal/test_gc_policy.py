"""Which images garbage collection removes."""

from collections.abc import Collection
from dataclasses import replace

import pytest

from flota.worker.images.index.index import ImageRecord, Index, LayerRecord, StepRecord
from flota.worker.images.removal.gc_policy import (
    CacheMount,
    Disk,
    Garbage,
    Needed,
    Rules,
    freed,
    garbage,
    irreplaceable,
)

DAY = 86400.0
NOW = 100 * DAY
EMPTY = Disk(10, 100)
LAYERS = {name: LayerRecord(name, name, 10) for name in ("base", "a", "b", "c", "d")}
IMAGES = {
    "old": ImageRecord(layers=("base", "a"), pulled=True, used=NOW - 30 * DAY),
    "older": ImageRecord(layers=("b",), pulled=True, used=NOW - 40 * DAY),
    "new": ImageRecord(layers=("base", "c"), pulled=True, used=NOW - 3600),
    "loaded": ImageRecord(tags=frozenset({"app:1"}), layers=("d",), used=0.0),
}
INDEX = Index(IMAGES, LAYERS)


def choose(index: Index, held: Collection[str], rules: Rules, disk: Disk, now: float) -> list[str]:
    return garbage(index, held, {}, rules, disk, now).images


def test_old_images_are_collected_unless_in_use_or_irreplaceable() -> None:
    assert set(choose(INDEX, (), Rules(max_age=7 * DAY), EMPTY, NOW)) == {"old", "older"}
    assert choose(INDEX, {"older"}, Rules(max_age=7 * DAY), EMPTY, NOW) == ["old"]
    assert choose(INDEX, (), Rules(max_age=0), EMPTY, NOW) == []


@pytest.mark.parametrize(
    ("used", "gone"),
    [(84, []), (85, ["older"]), (91, ["older", "old"]), (100, ["older", "old"])],
)
def test_a_full_disk_collects_the_oldest_images_until_enough_space_is_free(used: int, gone: list[str]) -> None:
    assert choose(INDEX, (), Rules(), Disk(used, 100), NOW) == gone


def test_a_full_disk_does_not_collect_an_image_that_was_just_used() -> None:
    images = IMAGES | {"new": replace(IMAGES["new"], used=NOW - 1)}
    assert "new" not in choose(Index(images, LAYERS), (), Rules(), Disk(100, 100), NOW)


def test_an_image_that_lost_its_tag_is_collected_when_the_disk_is_full() -> None:
    built = Index({"first": replace(IMAGES["loaded"], used=NOW - 30)}, LAYERS)
    assert choose(built, (), Rules(), Disk(100, 100), NOW) == []
    rebuilt = built.with_image("second", IMAGES["loaded"], {})
    assert choose(rebuilt, (), Rules(), Disk(100, 100), NOW) == ["first"]
    assert choose(rebuilt, (), Rules(max_age=1), EMPTY, NOW) == []


def test_build_steps_cache_mounts_and_images_are_collected_in_one_order() -> None:
    steps = {
        "stale": StepRecord("d", 0, NOW - 8 * DAY),
        "shared with an image that stays": StepRecord("d", 0, NOW - 5 * DAY),
        "own": StepRecord("a", 0, NOW - 4 * DAY),
        "recent": StepRecord("b", 0, NOW - 60),
    }
    index = Index({name: IMAGES[name] for name in ("new", "loaded")}, LAYERS, steps=steps)
    mounts = {"packages": CacheMount(NOW - DAY, 5)}
    assert garbage(index, (), mounts, Rules(), EMPTY, NOW) == Garbage(steps=["stale"])
    assert garbage(index, (), mounts, Rules(), Disk(95, 100), NOW) == Garbage([], ["stale", "own"], ["packages"])
    assert garbage(index, (), mounts, Rules(), Disk(96, 100), NOW) == Garbage(["new"], ["stale", "own"], ["packages"])


def test_a_high_threshold_of_zero_disables_collection_by_disk_usage() -> None:
    assert choose(INDEX, (), Rules(high=0, low=0), Disk(100, 100), NOW) == []


def test_shared_layers_are_not_freed_before_the_last_image() -> None:
    assert freed(INDEX, ["old"]) == 10
    assert freed(INDEX, ["old", "new"]) == 30


def built(name: str, age: float) -> ImageRecord:
    return ImageRecord(tags=frozenset({f"docker.io/library/{name}"}), built=NOW - age, used=NOW - age)


def test_tagged_builds_are_collected_but_the_latest_build_is_kept_for_a_day() -> None:
    ages = {"app:1": 900, "app:2": 600, "app:3": 300, "base:1": 3600, "tool:1": 2 * DAY}
    index = Index({name: built(name, age) for name, age in ages.items()})
    assert choose(index, {"app:2"}, Rules(), Disk(100, 100), NOW) == ["tool:1", "app:1"]
    assert choose(index, (), Rules(max_age=1), EMPTY, NOW) == []
    loaded = index.with_image("tool:1", replace(index.images["tool:1"], built=0.0), {})
    assert choose(loaded, {"app:2"}, Rules(), Disk(100, 100), NOW) == ["app:1"]


def test_quick_deploys_do_not_fill_the_disk() -> None:
    index = Index({str(number): built(f"app:{number}", 20 - number) for number in range(12)})
    assert choose(index, (), Rules(), Disk(100, 100), NOW) == ["0", "1"]


def test_collection_frees_the_space_that_a_build_is_expected_to_need() -> None:
    assert choose(INDEX, (), Rules(), Disk(70, 100, 30), NOW) == []
    assert choose(INDEX, (), Rules(), Disk(70, 100, 35), NOW) == ["older"]


def test_a_pushed_image_is_irreplaceable_if_a_service_refers_to_it_by_id() -> None:
    pushed = replace(built("app:1", DAY), pulled=True, digests=frozenset({"docker.io/library/app@sha256:1"}))
    index = Index({"id": pushed})
    assert irreplaceable(index, Needed({"id"})) == set()
    assert irreplaceable(index, Needed({"id"}, {"id"})) == irreplaceable(index, None) == {"id"}


def test_a_full_disk_collects_an_image_that_was_used_while_the_clock_was_ahead() -> None:
    def chosen(ahead: float) -> list[str]:
        index = Index({"new": replace(IMAGES["new"], used=NOW + ahead)}, LAYERS)
        return choose(index, (), Rules(), Disk(100, 100), NOW)

    assert (chosen(5), chosen(5000 * DAY)) == ([], ["new"])
