"""Commits a container: its changes become a new layer on top of its image."""

import hashlib
import json
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, BinaryIO, NoReturn

from flota.rpc.errors import Internal, InvalidArgument
from flota.specs.docker_api.go_json import CONTAINER_CONFIG, IMAGE_CONFIG, read_json
from flota.worker.images.archives import changes
from flota.worker.images.archives.archives import FoundImage
from flota.worker.images.archives.contents import Extent
from flota.worker.images.archives.importing import digest_of_tar, name_of
from flota.worker.images.config import ImageConfig


@dataclass(frozen=True)
class CommitOptions:
    """Options of a commit. `changes` are applied to `config` (JSON), or to the base image's if `config` is empty."""

    reference: str = ""
    comment: str = ""
    author: str = ""
    changes: Sequence[str] = ()
    config: bytes = b""
    # The command that ran in the container.
    command: str = ""


class Commit:
    """A commit request, validated before any data is received."""

    def __init__(self, options: CommitOptions, configuration: bytes) -> None:
        """`configuration` is the base image's configuration. Raises InvalidArgument."""
        self._options = options
        self._names = (name_of(options.reference),) if options.reference else ()
        self._document: dict[str, Any] = read_json(configuration, IMAGE_CONFIG)
        self._parent = f"sha256:{hashlib.sha256(configuration).hexdigest()}"
        config = _object(options.config) if options.config else self._document.get("config") or {}
        self._config = changes.apply(options.changes, config)

    def image(self, file: BinaryIO) -> FoundImage:
        """Return the new image, with the uncompressed tar `file` as its top layer. Blocks."""
        document, options = self._document, self._options
        now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        below = list((document.get("rootfs") or {}).get("diff_ids") or ())
        step = {"created": now, "created_by": options.command, "author": options.author, "comment": options.comment}
        document |= {
            "created": now,
            # As in Docker's older images, this field is used to find derived images.
            "parent": self._parent,
            "author": options.author,
            "comment": options.comment,
            "config": self._config,
            "rootfs": {"type": "layers", "diff_ids": [*below, f"sha256:{digest_of_tar(file)}"]},
            "history": [*(document.get("history") or ()), {key: value for key, value in step.items() if value}],
        }
        encoded = json.dumps(document).encode()
        # The lower layers are already in the store, because the container runs on them.
        layers = (*(_missing for _ in below), lambda: Extent(file))
        return FoundImage(encoded, ImageConfig.parse(encoded), layers, self._names)


def _missing() -> NoReturn:
    raise Internal("a layer of the container's image is not on this node any longer")


def _object(text: bytes) -> dict[str, Any]:
    try:
        found = read_json(text, CONTAINER_CONFIG)
    except ValueError as error:
        raise InvalidArgument(f"invalid config: {error}") from None
    if not isinstance(found, dict):
        raise InvalidArgument("invalid config: a JSON object is needed")
    return found
