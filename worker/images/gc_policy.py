"""The one policy by which images and the build cache are removed automatically. Pure.

What has not been used for too long goes, and when the disk is full the least recently used, until enough is free. The
two thresholds are those of kubelet's image garbage collection. An image that was loaded, imported or committed stays
while it has a name: it could not be made again.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from flota.v1.image_references import ImageReference
from flota.worker.images.index import ImageRecord, Index

# Seconds for which an image stays even when the disk is full: a task may be about to use it.
MOMENT = 120.0
# With so many newer ones in its repository an image does not get that time: deploys follow each other quickly.
NEWER = 10
# Seconds for which the last build of a repository stays even when the disk is full: it may wait for its deploy.
LAST_BUILD = 86_400.0
# Seconds for which cached steps and cache mounts stay without use.
CACHE_AGE = 7 * 86_400.0


@dataclass(frozen=True)
class Rules:
    """`max_age` of images in seconds, `high` and `low` in per cent of the disk; 0 = rule off."""

    max_age: float = 0.0
    high: int = 85
    low: int = 80


@dataclass(frozen=True)
class Disk:
    """The disk that holds the images, in bytes. `expected` is what a build that is under way may add."""

    used: int
    total: int
    expected: int = 0

    def surplus(self, rules: Rules) -> int:
        """Bytes to free."""
        if not rules.high or not self.total:
            return 0
        is_full = self.used * 100 >= self.total * rules.high
        return max(self.used - self.total * rules.low // 100 if is_full else 0, self.used + self.expected - self.total)


@dataclass(frozen=True)
class CacheMount:
    """The directory of a `RUN --mount=type=cache` that no build uses now."""

    used: float
    size: int = 0


@dataclass
class Garbage:
    """Ids of images, keys of steps, names of cache mounts."""

    images: list[str] = field(default_factory=list)
    steps: list[str] = field(default_factory=list)
    mounts: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Needed:
    """Ids of the images that services use or can be rolled back to, and those of them that a service calls by its id:
    no registry answers to that, even after a push."""

    images: Collection[str]
    by_id: Collection[str] = ()


def choose(index: Index, held: Collection[str], rules: Rules, disk: Disk, now: float) -> list[str]:
    """Ids of the images that `garbage` has."""
    return garbage(index, held, {}, rules, disk, now).images


def garbage(
    index: Index, held: Collection[str], mounts: Mapping[str, CacheMount], rules: Rules, disk: Disk, now: float
) -> Garbage:
    """What to remove. `held` are the images that must stay; `now` is in seconds since 1970."""
    found = Garbage()
    users = Counter(chain_id for one in index.images.values() for chain_id in one.layers)
    users.update(one.layer for one in index.steps.values())
    candidates = [
        *(
            (one.used, image_id)
            for image_id, one in index.images.items()
            if _is_removable(one) and image_id not in held
        ),
        *((one.used, key) for key, one in index.steps.items()),
        *((one.used, name) for name, one in mounts.items()),
    ]
    wanted = disk.surplus(rules)
    spared = _spared(index) if wanted > 0 else {}
    for used, name in sorted(candidates):
        age = now - used
        layers: Sequence[str] = ()
        if (image := index.images.get(name)) is not None:
            # A use far in the future was recorded under a wrong clock, and is not a recent one.
            if (image.pulled and 0 < rules.max_age < age) or (wanted > 0 and abs(age) >= spared[name]):
                found.images.append(name)
                layers = image.layers
        elif age > CACHE_AGE or wanted > 0:
            if name in mounts:
                found.mounts.append(name)
                wanted -= mounts[name].size
            else:
                found.steps.append(name)
                layers = [index.steps[name].layer]
        users.subtract(layers)
        wanted -= sum(index.layers[chain_id].size for chain_id in layers if not users[chain_id])
    # A step whose layer stays anyway costs nothing.
    steps = ((key, index.steps[key]) for key in found.steps)
    found.steps = [key for key, step in steps if not users[step.layer] or now - step.used > CACHE_AGE]
    return found


def _spared(index: Index) -> dict[str, float]:
    """For how many seconds after its last use each image stays on a full disk."""
    spared = {}
    repositories: dict[str, list[str]] = defaultdict(list)
    for image_id, one in index.images.items():
        names = {ImageReference.parse(name).name for name in one.tags | one.digests}
        # No task is about to use one whose name a newer image has taken.
        spared[image_id] = 0.0 if names or one.replaced else MOMENT
        for name in names:
            repositories[name].append(image_id)
    for image_ids in repositories.values():
        for image_id in sorted(image_ids, key=lambda one: index.images[one].used)[-NEWER:]:
            spared[image_id] = spared[image_id] or MOMENT
        last = max(image_ids, key=lambda one: index.images[one].built)
        if (image := index.images[last]).built and image.tags and not image.is_from_registry(last):
            spared[last] = LAST_BUILD
    return spared


def irreplaceable(index: Index, needed: Needed | None) -> set[str]:
    """Those of the `needed` images (None: any may be) that services cannot get from a registry."""
    if needed is None:
        return {one for one, image in index.images.items() if image.built or not image.is_from_registry(one)}
    images = ((one, image) for one, image in index.images.items() if one in needed.images)
    return {one for one, image in images if one in needed.by_id or not image.is_from_registry(one)}


def freed(index: Index, image_ids: Sequence[str], keys: Sequence[str] = ()) -> int:
    """Bytes of the layers that are removed with these images and steps."""
    left = index.without(image_ids, keys).layers
    return sum(layer.size for chain_id, layer in index.layers.items() if chain_id not in left)


def _is_removable(image: ImageRecord) -> bool:
    return bool(image.pulled or image.built or not image.tags) and not image.removed
