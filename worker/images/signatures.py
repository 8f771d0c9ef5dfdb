"""Fetches an image's cosign signatures from a registry. Managers verify them.

The signatures are stored as a separate image: its tag is the digest of the signed image (sha256-….sig), its layers are
the signed payloads, and each has its signature in an annotation.
"""

from dataclasses import replace
from typing import Any

from flota.v1.image_references import ImageReference
from flota.v1.local_pb2 import GetSignaturesResponse
from flota.worker.images.archives import digest_of
from flota.worker.images.errors import BadImage, ImageNotFound
from flota.worker.images.json_documents import from_json
from flota.worker.images.registry.client import Registries

_KIND = "application/vnd.dev.cosign.simplesigning.v1+json"
_SIGNATURE = "dev.cosignproject.cosign/signature"
# The maximum number of signatures that are returned.
MAX_SIGNATURES = 20
_LARGEST = 64 << 10


async def signatures(registries: Registries, name: ImageReference, auth: str) -> GetSignaturesResponse:
    """Raises ImageNotFound, BadImage, InvalidArgument (auth), PullRefused, RegistryUnavailable."""
    async with registries.repository(name, auth) as repository:
        found = GetSignaturesResponse(digest=name.digest or digest_of(await repository.manifest(name)))
        try:
            data = await repository.manifest(replace(name, tag=f"{found.digest.replace(':', '-')}.sig", digest=""))
        except ImageNotFound:
            return found
        for layer in _layers(data, name):
            payload = await repository.configuration(layer["digest"], _LARGEST)
            if digest_of(payload) != layer["digest"]:
                raise BadImage(f"a signature of {name.familiar} is damaged: its digest is {digest_of(payload)}")
            found.signatures.add(payload=payload, signature=layer["annotations"][_SIGNATURE])
    return found


def _layers(data: bytes, name: ImageReference) -> list[Any]:
    try:
        return [
            layer
            for layer in from_json(data)["layers"]
            if layer["mediaType"] == _KIND
            and 0 < int(layer["size"]) <= _LARGEST
            and isinstance(layer["digest"], str)
            and isinstance(layer.get("annotations", {}).get(_SIGNATURE), str)
        ][:MAX_SIGNATURES]
    except (ValueError, KeyError, TypeError, AttributeError):
        raise BadImage(f"the signatures of {name.familiar} are damaged") from None
