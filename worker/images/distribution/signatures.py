"""Fetches an image's cosign signatures from a registry. Managers verify them.

cosign 3 stores each signature as a Sigstore bundle with a DSSE envelope, in a manifest that refers to the image
(specs/BUNDLE_SPEC.md of cosign). Earlier versions store them as one image: its tag is the digest of the signed image
(sha256-….sig), its layers are the signed payloads, and each has its signature in an annotation.
"""

import base64
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from flota.rpc.errors import FlotaError
from flota.specs.docker_api.go_json import MANIFEST, read_json
from flota.specs.images.image_references import ImageReference
from flota.specs.rules.images import COSIGN_PREDICATE
from flota.v1.local_pb2 import GetSignaturesResponse
from flota.worker.images.archives.archives import descriptor_digest, digest_of
from flota.worker.images.errors import BadImage, ImageNotFound
from flota.worker.images.registry.client import Registries

if TYPE_CHECKING:
    from flota.worker.images.registry.repository import Repository

_Signature = GetSignaturesResponse.Signature
_BUNDLE = "application/vnd.dev.sigstore.bundle"
# In a registry without the referrers API, cosign lists a bundle under the type of its empty configuration.
_EMPTY = "application/vnd.oci.empty.v1+json"
_PREDICATE = "dev.sigstore.bundle.predicateType"
_MAX_REFERRERS = 100
_MALFORMED = ValueError, LookupError, TypeError, AttributeError, BadImage
_KIND = "application/vnd.dev.cosign.simplesigning.v1+json"
_SIGNATURE = "dev.cosignproject.cosign/signature"
# The maximum number of signatures of each format that are returned.
MAX_SIGNATURES = 20
_LARGEST = 64 << 10


async def signatures(registries: Registries, name: ImageReference, auth: str) -> GetSignaturesResponse:
    """Raises ImageNotFound, BadImage, InvalidArgument (auth), PullRefused, RegistryUnavailable."""
    async with registries.repository(name, auth) as repository:
        found = GetSignaturesResponse(digest=name.digest or digest_of(await repository.manifest(name)))
        found.signatures.extend(await _tagged(repository, name, found.digest))
        try:
            found.signatures.extend(await _bundled(repository, name, found.digest))
        except FlotaError:
            if not found.signatures:
                raise
    return found


async def _tagged(repository: Repository, name: ImageReference, digest: str) -> list[_Signature]:
    try:
        data = await repository.manifest(replace(name, tag=f"{digest.replace(':', '-')}.sig", digest=""))
    except ImageNotFound:
        return []
    found = []
    for layer in _layers(data, name):
        payload = await repository.configuration(layer["digest"], _LARGEST)
        if digest_of(payload) != layer["digest"]:
            raise BadImage(f"a signature of {name.familiar} is damaged: its digest is {digest_of(payload)}")
        found.append(_Signature(payload=payload, signature=layer["annotations"][_SIGNATURE]))
    return found


async def _bundled(repository: Repository, name: ImageReference, digest: str) -> list[_Signature]:
    found: list[_Signature] = []
    for referrer in (await repository.referrers(digest))[:_MAX_REFERRERS]:
        # Any tool may attach anything to an image, and the list may name a deleted manifest.
        with suppress(ImageNotFound, *_MALFORMED):
            if len(found) < MAX_SIGNATURES and _may_be_signature(referrer):
                found += await _of_bundle(repository, replace(name, tag="", digest=descriptor_digest(referrer)))
    return found[:MAX_SIGNATURES]


def _may_be_signature(document: Any) -> bool:
    """Whether a manifest or its descriptor is not known to be something else, such as an attestation."""
    predicate = (document.get("annotations") or {}).get(_PREDICATE, COSIGN_PREDICATE)
    return bool(predicate == COSIGN_PREDICATE and document.get("artifactType", _EMPTY).startswith((_BUNDLE, _EMPTY)))


async def _of_bundle(repository: Repository, name: ImageReference) -> list[_Signature]:
    manifest = read_json(await repository.manifest(name), MANIFEST)
    layer = manifest["layers"][0]
    if not _may_be_signature(manifest) or not layer["mediaType"].startswith(_BUNDLE) or layer["size"] > _LARGEST:
        return []
    envelope = read_json(await repository.configuration(descriptor_digest(layer), _LARGEST))["dsseEnvelope"]
    payload, payload_type = base64.b64decode(envelope["payload"]), envelope["payloadType"]
    entries = envelope["signatures"][:MAX_SIGNATURES]
    return [_Signature(payload=payload, payload_type=payload_type, signature=entry["sig"]) for entry in entries]


def _layers(data: bytes, name: ImageReference) -> list[Any]:
    try:
        return [
            layer
            for layer in read_json(data, MANIFEST)["layers"]
            if layer["mediaType"] == _KIND
            and 0 < int(layer["size"]) <= _LARGEST
            and isinstance(layer["digest"], str)
            and isinstance(layer.get("annotations", {}).get(_SIGNATURE), str)
        ][:MAX_SIGNATURES]
    except ValueError, KeyError, TypeError, AttributeError:
        raise BadImage(f"the signatures of {name.familiar} are damaged") from None
