"""The one policy by which images and the build cache are removed automatically. Pure.

What has not been used for too long goes, and when the disk is full the least recently used, until enough is free. The
two thresholds are those of kubelet's image garbage collection. Images go only if they came from elsewhere or have no
name: one that was built or loaded here under a name could not be had again.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from flota.worker.images.index import ImageRecord, Index

# Seconds for which an image stays even when the disk is full: a task may be about to use it.
MOMENT = 120.0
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
    """The disk that holds the images, in bytes."""

    used: int
    total: int

    def surplus(self, rules: Rules) -> int:
        """Bytes to free."""
        is_full = rules.high and self.total and self.used * 100 >= self.total * rules.high
        return self.used - self.total * rules.low // 100 if is_full else 0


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
    for used, name in sorted(candidates):
        age = now - used
        layers: Sequence[str] = ()
        if (image := index.images.get(name)) is not None:
            # No task is about to use one whose name a newer image has taken, and builds may follow each other quickly.
            is_settled = age > MOMENT or (image.replaced and not image.tags and not image.digests)
            if (image.pulled and 0 < rules.max_age < age) or (wanted > 0 and is_settled):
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


def irreplaceable(index: Index, needed: Collection[str] | None) -> set[str]:
    """Those of the `needed` images (None: any may be) that no registry has."""
    return {
        image_id
        for image_id, one in index.images.items()
        # An image from another node has its id where others have a registry's digest.
        if (needed is None or image_id in needed)
        and not (one.pulled and any(not name.endswith(image_id) for name in one.digests))
    }


def freed(index: Index, image_ids: Sequence[str], keys: Sequence[str] = ()) -> int:
    """Bytes of the layers that are removed with these images and steps."""
    left = index.without(image_ids, keys).layers
    return sum(layer.size for chain_id, layer in index.layers.items() if chain_id not in left)


def _is_removable(image: ImageRecord) -> bool:
    return (image.pulled or not image.tags) and not image.removed
