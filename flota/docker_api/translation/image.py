"""Images in the format of Docker's API. Pure."""

import fnmatch
import re
from collections.abc import Sequence
from typing import Any

from flota.specs.docker_api.values import parse_time
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import Image

type Json = dict[str, Any]
# Since this API version, an untagged image has empty RepoTags and RepoDigests instead of `<none>` entries. Docker's CLI
# lists the image only if the format matches its API version.
_EMPTY_WHEN_NAMELESS = (1, 43)
_LAYER = re.compile(r"([0-9a-f]{12}): (.+)")


def familiar(reference: str) -> str:
    """The short form of a name, as users write it."""
    try:
        return ImageReference.parse(reference).familiar
    except ValueError:
        return reference


def listed(image: Image, version: tuple[int, int]) -> Json:
    """Return one entry of GET /images/json. The format of an untagged image depends on the API `version`."""
    nameless = not image.references and not image.digests and version < _EMPTY_WHEN_NAMELESS
    return {
        "Id": image.id,
        "ParentId": "",
        "RepoTags": ["<none>:<none>"] if nameless else list(image.references),
        "RepoDigests": ["<none>@<none>"] if nameless else list(image.digests),
        "Created": image.created_at.seconds,
        "Size": image.size_bytes,
        "VirtualSize": image.size_bytes,
        "SharedSize": -1,
        "Labels": dict(image.labels) or None,
        "Containers": -1,
    }


def loaded(image: Image) -> list[str]:
    """Return the lines that `docker load` prints for an image."""
    return [f"Loaded image: {name}\n" for name in image.references] or [f"Loaded image ID: {image.id}\n"]


def inspected(image: Image, configuration: Json) -> Json:
    """GET /images/{name}/json"""
    platform = image.platform
    return {
        "Id": image.id,
        "RepoTags": list(image.references),
        "RepoDigests": list(image.digests),
        "Parent": configuration.get("parent") or "",
        "Comment": configuration.get("comment", ""),
        "Created": configuration.get("created"),
        "Author": configuration.get("author", ""),
        "DockerVersion": "",
        "Config": configuration.get("config") or {},
        # Removed in API 1.45, but docker-compose 1 cannot recreate containers without it.
        "ContainerConfig": configuration.get("config") or {},
        "Architecture": platform.architecture,
        "Os": platform.os,
        "Size": image.size_bytes,
        "VirtualSize": image.size_bytes,
        "GraphDriver": {"Name": "overlay2", "Data": None},
        "RootFS": {"Type": "layers", "Layers": (configuration.get("rootfs") or {}).get("diff_ids", [])},
        "Metadata": {"LastTagTime": "0001-01-01T00:00:00Z"},
    }


def history(image: Image, configuration: Json, layers: Sequence[int]) -> list[Json]:
    """GET /images/{name}/history. `layers` are the sizes of its layers, lowest first."""
    # Assign sizes from the top: the lowest layers may have no history.
    sizes = reversed(layers)
    steps = [
        {
            "Id": "<missing>",
            "Created": _seconds(step.get("created", "")),
            "CreatedBy": step.get("created_by", ""),
            "Tags": None,
            "Size": 0 if step.get("empty_layer") else next(sizes, 0),
            "Comment": step.get("comment", ""),
        }
        for step in reversed(configuration.get("history") or [])
    ]
    if steps:
        steps[0] |= {"Id": image.id, "Tags": list(image.references) or None}
    return steps


def _seconds(text: str) -> int:
    try:
        return parse_time(text).seconds
    except ValueError:
        return 0


def matches(image: Image, patterns: Sequence[str]) -> bool:
    """Whether any name of the image, with or without its tag, matches any of the glob patterns."""
    if not patterns:
        return True
    names = [name for reference in image.references for name in (reference, reference.rpartition(":")[0])]
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in patterns for name in names)


def progress(line: str, current: int = 0, total: int = 0, doing: str = "Downloading") -> Json:
    """A progress line of a pull or push, with the layer's id and progress as Docker's clients expect them."""
    if total > 0:
        return {"status": doing, "progressDetail": {"current": current, "total": total}, "id": "layers"}
    layer = _LAYER.fullmatch(line)
    return {"status": layer[2], "progressDetail": {}, "id": layer[1]} if layer else {"status": line}
