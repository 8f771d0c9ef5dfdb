"""The policy for removing images and the build cache automatically. Pure.

Entries that have been unused for too long are removed. On a full disk, the least recently used entries are removed
until enough space is free. The two thresholds are those of kubelet's image garbage collection. An image that was
loaded, imported or committed is kept while it has a name, because it could not be recreated.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from flota.specs.images.image_references import ImageReference
from flota.worker.images.index.index import ImageRecord, Index

# Seconds for which a recent image is kept even when the disk is full, because a task may be about to use it.
MOMENT = 120.0
# Only this many of a repository's most recently used images get that grace period: deploys can be frequent.
NEWER = 10
# Seconds for which a repository's last build stays even when the disk is full: it may not be deployed yet.
LAST_BUILD = 86_400.0
# Seconds after which unused cached steps and cache mounts are removed.
CACHE_AGE = 7 * 86_400.0


@dataclass(frozen=True)
class Rules:
    """`max_age` of images in seconds; thresholds `high` and `low` in percent of the disk. 0 disables a rule."""

    max_age: float = 0.0
    high: int = 85
    low: int = 80


@dataclass(frozen=True)
class Disk:
    """Usage of the disk that holds the images, in bytes. `expected` is the space that a running build may need."""

    used: int
    total: int
    expected: int = 0

    def surplus(self, rules: Rules) -> int:
        """Return the number of bytes to free."""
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
    """The entries to remove: image IDs, step keys and cache mount names."""

    images: list[str] = field(default_factory=list)
    steps: list[str] = field(default_factory=list)
    mounts: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Needed:
    """IDs of the images that services use or can be rolled back to.

    `by_id` is the subset that a service refers to by ID. No registry can serve such a reference, even after a push.
    """

    images: Collection[str]
    by_id: Collection[str] = ()


def garbage(
    index: Index, held: Collection[str], mounts: Mapping[str, CacheMount], rules: Rules, disk: Disk, now: float
) -> Garbage:
    """Select the entries to remove. `held` are the images that must stay, and `now` is a Unix time."""
    found = Garbage()
    users = Counter(chain_id for one in index.images.values() for chain_id in one.layers)
    users.update(one.layer for one in index.steps.values())
    candidates = [
        *((one.used, image_id) for image_id, one in index.images.items() if is_removable(one) and image_id not in held),
        *((one.used, key) for key, one in index.steps.items()),
        *((one.used, name) for name, one in mounts.items()),
    ]
    wanted = disk.surplus(rules)
    spared = _spared(index) if wanted > 0 else {}
    for used, name in sorted(candidates):
        age = now - used
        layers: Sequence[str] = ()
        if (image := index.images.get(name)) is not None:
            # A last use far in the future was recorded with a wrong clock, and does not count as recent.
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
    # Keep a step whose layer is kept anyway, because it takes no extra space.
    steps = ((key, index.steps[key]) for key in found.steps)
    found.steps = [key for key, step in steps if not users[step.layer] or now - step.used > CACHE_AGE]
    return found


def oldest(index: Index, candidates: Collection[str], at_least: int, wanted: int, now: float) -> Garbage:
    """Select the least recently used candidates: `at_least` of them, and more until they free `wanted` bytes.

    The cached steps that would keep their layers go with them.
    """
    found = Garbage()
    spared = _spared(index)
    for image_id in sorted(candidates, key=lambda image_id: index.images[image_id].used):
        image = index.images[image_id]
        # A repository's last build may be about to be deployed again.
        if not is_removable(image) or (spared[image_id] == LAST_BUILD and abs(now - image.used) < LAST_BUILD):
            continue
        if len(found.images) >= at_least and freed(index, found.images, found.steps) >= wanted:
            break
        found.images.append(image_id)
        kept = {layer for other in index.without(found.images).images.values() for layer in other.layers}
        found.steps = [key for key, step in index.steps.items() if step.layer not in kept]
    return found


def _spared(index: Index) -> dict[str, float]:
    """Return each image's grace period: the seconds after its last use for which it stays on a full disk."""
    spared = {}
    repositories: dict[str, list[str]] = defaultdict(list)
    for image_id, one in index.images.items():
        names = {ImageReference.parse(name).name for name in one.tags | one.digests}
        # An image whose name has moved to a newer image gets no grace period, because no task is about to use it.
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
    """Return the `needed` images that services cannot pull from a registry. If `needed` is None, any may be needed."""
    if needed is None:
        return {one for one, image in index.images.items() if image.built or not image.is_from_registry(one)}
    images = ((one, image) for one, image in index.images.items() if one in needed.images)
    return {one for one, image in images if one in needed.by_id or not image.is_from_registry(one)}


def freed(index: Index, image_ids: Sequence[str], keys: Sequence[str] = ()) -> int:
    """Bytes of the layers that are removed with these images and steps."""
    left = index.without(image_ids, keys).layers
    return sum(layer.size for chain_id, layer in index.layers.items() if chain_id not in left)


def largest_built_step(index: Index) -> int:
    """Return the size of the largest layer that a built image adds to its base. Failed builds do not count."""
    built: set[str] = set()
    pulled: set[str] = set()
    for image_id, image in index.images.items():
        is_built = image.built or not image.is_from_registry(image_id)
        (built if is_built else pulled).update(image.layers)
    return max((index.layers[layer].size for layer in built - pulled), default=0)


def is_removable(image: ImageRecord) -> bool:
    """Whether the image may be removed automatically once it is unused."""
    return bool(image.pulled or image.built or not image.tags) and not image.removed
