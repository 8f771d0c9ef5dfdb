"""Creates a single-layer image from a root file system and Dockerfile instructions."""

import hashlib
import json
from datetime import UTC, datetime
from typing import BinaryIO

from flota.rpc.errors import InvalidArgument
from flota.specs.images.image_references import ImageReference
from flota.v1.local_pb2 import ImportImageRequest
from flota.worker.images.archives import changes
from flota.worker.images.archives.archives import FoundImage
from flota.worker.images.archives.contents import Extent
from flota.worker.images.config import ImageConfig
from flota.worker.images.platforms import MachinePlatform

_CHUNK = 1 << 20


class Import:
    """An import request, validated before any data is received."""

    def __init__(self, options: ImportImageRequest.Options, platform: MachinePlatform) -> None:
        """Raises InvalidArgument."""
        self._names = (name_of(options.reference),) if options.reference else ()
        self._config = changes.apply(options.changes)
        self._comment = options.comment or "imported by flota"
        self._os = options.platform.os or platform.os
        self._architecture = options.platform.architecture or platform.architecture

    def image(self, file: BinaryIO) -> FoundImage:
        """The image with the plain tar `file` as its layer. Blocks."""
        diff_id = f"sha256:{digest_of_tar(file)}"
        now = datetime.now(UTC).isoformat().replace("+00:00", "Z")
        document = {
            "architecture": self._architecture,
            "os": self._os,
            "created": now,
            "config": self._config,
            "rootfs": {"type": "layers", "diff_ids": [diff_id]},
            "history": [{"created": now, "comment": self._comment}],
        }
        configuration = json.dumps(document).encode()
        return FoundImage(configuration, ImageConfig.parse(configuration), (lambda: Extent(file),), self._names)


def name_of(text: str, field: str = "reference") -> ImageReference:
    """The name for a new image. Raises InvalidArgument."""
    try:
        name = ImageReference.parse(text).tagged()
    except ValueError as error:
        raise InvalidArgument.of(field, text, str(error)) from None
    if name.digest:
        raise InvalidArgument.of(field, text, "a digest cannot be chosen: NAME[:TAG]")
    return name


def digest_of_tar(file: BinaryIO) -> str:
    """Return the file's SHA-256 in hexadecimal. Blocks."""
    digest = hashlib.sha256()
    source = Extent(file)
    while part := source.read(_CHUNK):
        digest.update(part)
    return digest.hexdigest()
