"""The index of the image store: images, their names and layers, in one small file (STATE/images/index.json).

Every change creates a new Index and rewrites the file. Anything that the file does not list is not part of the store.
"""

import hashlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any

from flota.base.files.format_versions import Unreadable, json_text, read_json
from flota.worker.images.files import write_with_reserve

_VERSION = 1
_SECTIONS = ("version", "images", "layers", "failed_syncs", "steps")
_NO_BYTES = f"sha256:{hashlib.sha256().hexdigest()}"
# Limits the index's size, because every change rewrites it. The least recently used steps are evicted first.
MAX_STEPS = 5000


@dataclass(frozen=True)
class LayerRecord:
    """An unpacked layer, identified by its chain id: its content depends on the layers below it."""

    # The layer's subdirectory in the layer store.
    directory: str
    # The digest of the layer's uncompressed tar.
    diff_id: str
    # Total size of the layer's files in bytes.
    size: int
    # The machine's boot ID when the layer was unpacked. Cleared once the layer is synced to disk.
    boot: str = ""
    # Size of the uncompressed tar, which recipes/DIRECTORY describes. 0 if an earlier release stored no recipe.
    tar_size: int = 0
    # Fields that another release has written.
    rest: Mapping[str, Any] = field(default_factory=dict, hash=False)
    # The boot ID under which the layer's sync failed. Its data may be only in the page cache, whatever later syncs say.
    failed_sync: str = ""

    @property
    def has_recipe(self) -> bool:
        """Whether the layer's original tar can be recreated."""
        return bool(self.tar_size) or self.diff_id == _NO_BYTES


@dataclass(frozen=True)
class Provenance:
    """How a node got a registry's image, which decides who may use it. Empty if that is unknown or does not apply."""

    # Whether the registry gave it out without credentials, and whether with them.
    anonymous: bool = False
    with_login: bool = False
    # If any, only these services may use the node's copy. It was not pulled for a task or user of this node.
    kept_for: tuple[str, ...] = ()

    def merged(self, other: Provenance) -> Provenance:
        """Return the provenance of an image that the node got in both ways."""
        services = {*self.kept_for, *other.kept_for} if self.kept_for and other.kept_for else set()
        anonymous = self.anonymous or other.anonymous
        return Provenance(anonymous, self.with_login or other.with_login, tuple(sorted(services)))


@dataclass(frozen=True)
class ImageRecord:
    """A stored image. All names are fully qualified."""

    # name:tag
    tags: frozenset[str] = frozenset()
    # name@sha256:… for the image's manifest and for the indexes that list it.
    digests: frozenset[str] = frozenset()
    # Digest of its manifest, if there was one.
    manifest: str = ""
    # Digest of the index from which the image was last selected, if that index is stored.
    index: str = ""
    # Digests of the nested indexes between `index` and the manifest, outermost first.
    inner_indexes: tuple[str, ...] = ()
    # Chain ids, lowest first.
    layers: tuple[str, ...] = ()
    # The image was removed while a task used it, and is deleted when that task is gone.
    removed: bool = False
    # The image came from a registry and can be pulled again.
    pulled: bool = False
    # When the image was stored or last used by a task (Unix time).
    used: float = 0.0
    # The image's last name has moved to a newer image.
    replaced: bool = False
    # When the image was last built on this node (Unix time); 0 if it never was, or has been loaded since.
    built: float = 0.0
    # Tag → when the image was last built, loaded or tagged with that tag on this node (Unix time; see naming.py).
    named: Mapping[str, float] = field(default_factory=dict, hash=False)
    provenance: Provenance = field(default_factory=Provenance)
    # The managers' counter since which services need the image (checkpoints.py); 0 if none is recorded.
    checkpoint: int = 0
    # Fields that another release has written.
    rest: Mapping[str, Any] = field(default_factory=dict, hash=False)

    @property
    def manifests(self) -> list[str]:
        """Digests of the stored indexes that lead to the image, outermost first, and of its manifest."""
        return [one for one in (self.index, *self.inner_indexes, self.manifest) if one]

    def is_from_registry(self, image_id: str) -> bool:
        """Whether the image was pulled or pushed. A copy from another node has its ID in place of a registry digest."""
        return self.pulled and any(not name.endswith(image_id) for name in self.digests)

    def is_copy(self, image_id: str) -> bool:
        """Whether the image was copied from another node, where it was built or loaded."""
        return self.pulled and not self.built and not self.is_from_registry(image_id)


@dataclass(frozen=True)
class StepRecord:
    """A cached step of a build. Times are in seconds since 1970."""

    # The chain ID of the layer that the step produced.
    layer: str
    created: float
    used: float = 0.0
    # Fields that another release has written.
    rest: Mapping[str, Any] = field(default_factory=dict, hash=False)


@dataclass(frozen=True)
class Index:
    """Images by id (sha256:… of the configuration), layers by chain id, steps of builds by their keys."""

    images: Mapping[str, ImageRecord] = field(default_factory=dict)
    layers: Mapping[str, LayerRecord] = field(default_factory=dict)
    # Fields that another release has written.
    rest: Mapping[str, Any] = field(default_factory=dict)
    steps: Mapping[str, StepRecord] = field(default_factory=dict)

    @classmethod
    def read(cls, path: Path) -> Index:
        """Read the index; empty if the file does not exist. Raises Unreadable."""
        document = read_json(path, _VERSION)
        if document is None:
            return cls()
        try:
            images = {
                image_id: ImageRecord(
                    tags=frozenset(one["tags"]),
                    digests=frozenset(one["digests"]),
                    manifest=one["manifest"],
                    index=one.get("index", ""),
                    inner_indexes=tuple(one.get("inner_indexes", ())),
                    layers=tuple(one["layers"]),
                    removed=one["removed"],
                    pulled=one.get("pulled", False),
                    used=one.get("used", 0.0),
                    replaced=one.get("replaced", False),
                    built=one.get("built", 0.0),
                    checkpoint=one.get("checkpoint", 0),
                    named=one.get("named", {}),
                    provenance=_provenance(one.get("provenance", {})),
                    rest=_unknown(one, ImageRecord),
                )
                for image_id, one in document["images"].items()
            }
            failed_syncs = document.get("failed_syncs", {})
            layers = {
                chain_id: LayerRecord(
                    directory=one["directory"],
                    diff_id=one["diff_id"],
                    size=one["size"],
                    boot=one.get("boot", ""),
                    tar_size=one.get("tar_size", 0),
                    rest=_unknown(one, LayerRecord),
                    failed_sync=failed_syncs.get(chain_id, ""),
                )
                for chain_id, one in document["layers"].items()
            }
            # An earlier release may have kept a step but deleted its layer.
            steps = {
                key: StepRecord(one["layer"], one["created"], one["used"], _unknown(one, StepRecord))
                for key, one in document.get("steps", {}).items()
                if one["layer"] in layers
            }
        except (KeyError, TypeError, AttributeError) as error:
            raise Unreadable(f"{path} is damaged: {error!r}") from None
        rest = {name: value for name, value in document.items() if name not in _SECTIONS}
        return cls(images, layers, rest, steps)

    def write(self, path: Path) -> None:
        """Raises OSError."""
        images = {
            image_id: {
                **_with_rest(one),
                "tags": sorted(one.tags),
                "digests": sorted(one.digests),
                "provenance": vars(one.provenance),
            }
            for image_id, one in self.images.items()
        }
        layers = {chain_id: _with_rest(one) for chain_id, one in self.layers.items()}
        # Failed syncs have a section of their own, which is where the previous release reads them too.
        failed_syncs = {chain_id: boot for chain_id, layer in layers.items() if (boot := layer.pop("failed_sync"))}
        document: dict[str, Any] = {"images": images, "layers": layers}
        if failed_syncs:
            document["failed_syncs"] = failed_syncs
        if self.steps:
            document["steps"] = {key: _with_rest(one) for key, one in self.steps.items()}
        write_with_reserve(path, json_text(document, _VERSION, self.rest))

    def with_image(self, image_id: str, image: ImageRecord, layers: Mapping[str, LayerRecord]) -> Index:
        """Return a copy with the image added or merged into its record. Other images lose the tags that it takes."""
        known = self.images.get(image_id, ImageRecord())
        images = {
            other_id: replace(other, tags=other.tags - image.tags, replaced=other.tags <= image.tags)
            if other.tags & image.tags
            else other
            for other_id, other in self.images.items()
        }
        images[image_id] = replace(
            known,
            tags=known.tags | image.tags,
            digests=known.digests | image.digests,
            manifest=image.manifest or known.manifest,
            index=image.index or known.index,
            inner_indexes=image.inner_indexes if image.index else known.inner_indexes,
            layers=image.layers,
            removed=False,
            replaced=False,
            pulled=image.pulled or known.pulled,
            built=known.built if image.pulled else image.built,
            named={tag: at for tag, at in {**known.named, **image.named}.items() if tag in known.tags | image.tags},
            used=max(image.used, known.used),
            provenance=known.provenance.merged(image.provenance) if image_id in self.images else image.provenance,
        )
        return replace(self, images=images, layers={**layers, **self.layers})

    def with_record(self, image_id: str, image: ImageRecord) -> Index:
        """Return a copy with the image's record replaced."""
        return replace(self, images={**self.images, image_id: image})

    def with_steps(self, steps: Mapping[str, StepRecord], layers: Mapping[str, LayerRecord]) -> Index:
        """Return a copy with these steps and their layers. A step replaces an existing one with the same key."""
        merged = {**self.steps, **steps}
        surplus = sorted(merged, key=lambda key: merged[key].used)[:-MAX_STEPS]
        return replace(self, steps=merged, layers={**layers, **self.layers}).without((), surplus)

    def without(self, image_ids: Iterable[str], keys: Iterable[str] = ()) -> Index:
        """Return a copy without these images and steps, and without the layers that become unused."""
        gone = {*image_ids, *keys}
        images = {image_id: one for image_id, one in self.images.items() if image_id not in gone}
        steps = {key: one for key, one in self.steps.items() if key not in gone}
        used = {chain_id for one in images.values() for chain_id in one.layers} | {one.layer for one in steps.values()}
        layers = {chain_id: one for chain_id, one in self.layers.items() if chain_id in used}
        return replace(self, images=images, layers=layers, steps=steps)

    def on_disk(self, chain_ids: Iterable[str]) -> Index:
        """Return a copy with these layers marked as synced to disk, if they are still in the index."""
        found = {chain_id: replace(self.layers[chain_id], boot="") for chain_id in chain_ids if chain_id in self.layers}
        return replace(self, layers={**self.layers, **found})

    def with_failed_sync(self, chain_ids: Iterable[str], boot: str) -> Index:
        """Return a copy in which the sync of these layers has failed under this boot ID; an empty one clears that."""
        known = (chain_id for chain_id in chain_ids if chain_id in self.layers)
        found = {chain_id: replace(self.layers[chain_id], failed_sync=boot) for chain_id in known}
        return replace(self, layers={**self.layers, **found})

    def with_uses(self, used: Mapping[str, float]) -> Index:
        """Return a copy with these times of last use."""
        later = {one: at for one, at in used.items() if one in self.images and at > self.images[one].used}
        return replace(
            self, images={**self.images, **{one: replace(self.images[one], used=later[one]) for one in later}}
        )

    def blobs(self) -> set[str]:
        """Digests of all manifests and configurations."""
        described = {digest for one in self.images.values() for digest in one.manifests}
        return {*self.images, *described}


def _provenance(stored: Mapping[str, Any]) -> Provenance:
    services = tuple(stored.get("kept_for", ()))
    return Provenance(stored.get("anonymous", False), stored.get("with_login", False), services)


def _unknown(found: Mapping[str, Any], kind: type[ImageRecord | LayerRecord | StepRecord]) -> dict[str, Any]:
    known = {one.name for one in fields(kind)}
    return {name: value for name, value in found.items() if name not in known}


def _with_rest(record: ImageRecord | LayerRecord | StepRecord) -> dict[str, Any]:
    document = dict(vars(record))
    return {**document.pop("rest"), **document}
