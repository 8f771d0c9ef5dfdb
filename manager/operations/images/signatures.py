"""Verifies the signature of every image that a service gets, if the cluster's spec requires signatures.

The formats are cosign's for keys (specs/SIGNATURE_SPEC.md and BUNDLE_SPEC.md of github.com/sigstore/cosign): a signed
JSON document that names the image's digest. A node fetches the signature from the registry. The node need not be
trusted, since it cannot forge a signature without the private key. The image is then pinned to that digest, so that all
nodes run the verified image.
"""

import base64
import json
from collections.abc import Awaitable, Callable, Iterable
from typing import NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa

from flota.manager.store import Transaction
from flota.rpc.errors import FailedPrecondition, FlotaError, InvalidArgument
from flota.specs.images.image_references import ImageReference
from flota.specs.rules.images import COSIGN_PREDICATE, comes_from, same_registry
from flota.specs.services.task_images import images_of, reference_of, variants_of
from flota.v1.local_pb2 import GetSignaturesResponse
from flota.v1.specs_pb2 import ClusterSpec, RequiredSignature, ServiceSpec
from flota.v1.types_pb2 import Mount

_IN_TOTO = "application/vnd.in-toto+json"
_Key = ec.EllipticCurvePublicKey | rsa.RSAPublicKey | ed25519.Ed25519PublicKey
# Asks for the signatures of an image, with the credentials for its registry.
type Fetch = Callable[[str, str], Awaitable[GetSignaturesResponse]]


class Wanted(NamedTuple):
    """An image, and the trusted keys. One of the keys must have signed the image."""

    image: str
    keys: tuple[bytes, ...]


# The verified images, each with its digest-pinned reference.
type Proofs = dict[Wanted, str]


class Unproven(FailedPrecondition):
    """An image needs a signature that has not been fetched yet. If `optional`, the change proceeds without one."""

    def __init__(self, wanted: Wanted, registry_auth: str, optional: bool = False) -> None:
        super().__init__(f"image {wanted.image} needs a signature")
        self.wanted = wanted
        self.registry_auth = registry_auth
        self.optional = optional


def check_signed(tx: Transaction, spec: ServiceSpec, proofs: Proofs, before: ServiceSpec | None = None) -> None:
    """Pin each image that needs a signature, including those of mounts and steps, to a signed digest.

    Images that the service already had in `before` are exempt, so that it can still be scaled and repaired. Raises
    Unproven.
    """
    cluster, container = tx.cluster, spec.task.container
    if cluster is None or not cluster.spec.required_signatures:
        return
    old = (before or ServiceSpec()).task.container

    def signed(image: str) -> str:
        if not (keys := _keys_for(image, cluster.spec.required_signatures)):
            return image
        wanted = Wanted(image, keys)
        if wanted not in proofs:
            raise Unproven(wanted, container.registry_auth if same_registry(image, container.image) else "")
        return proofs[wanted]

    if container.image != old.image:
        container.image = signed(container.image)
    mounted = {mount.source for mount in old.mounts if mount.type == Mount.TYPE_IMAGE}
    for mount in container.mounts:
        if mount.type == Mount.TYPE_IMAGE and mount.source not in mounted:
            mount.source = signed(mount.source)
    of_steps = {step.image for step in old.pre_start}
    for step in container.pre_start:
        if step.image and step.image not in of_steps:
            step.image = signed(step.image)
    known = images_of(before.task) if before is not None else ()
    for variant in map(reference_of, variants_of(spec.task)):
        if variant not in known:
            signed(variant)


def needing_signatures(tx: Transaction, spec: ServiceSpec, before: ServiceSpec) -> list[Wanted]:
    """The images of `spec` that need a signature, except those that the service had `before`."""
    required = [one for cluster in tx.clusters for one in cluster.spec.required_signatures]
    new = (image for image in images_of(spec.task) if image not in images_of(before.task))
    return [Wanted(image, keys) for image in new if (keys := _keys_for(image, required))]


def _keys_for(image: str, required: Iterable[RequiredSignature]) -> tuple[bytes, ...]:
    """Return the keys of the most specific registry entry that matches the image."""
    found = [one for one in required if comes_from(image, [one.registry])]
    longest = max((len(one.registry) for one in found), default=0)
    return tuple(one.public_key for one in found if len(one.registry) == longest)


async def prove(needed: Unproven, fetch: Fetch, proofs: Proofs) -> None:
    """Fetch and verify the signature, and add it to `proofs`. Raises InvalidArgument, and the errors of `fetch`."""
    image, keys = needed.wanted
    try:
        found = await fetch(image, needed.registry_auth)
    except FlotaError as error:
        raise type(error)(f"the signature of image {image} cannot be fetched: {error}") from None
    if not any(_signs(load_key(key), one, found.digest) for key in keys for one in found.signatures):
        why = "has no signature by a key" if found.signatures else "has no signature, and needs one by a key"
        raise InvalidArgument.of("image", image, f"it {why} that this swarm trusts for it")
    name = ImageReference.parse(image)
    pinned = image if name.digest else f"{name.tagged().familiar}@{found.digest}"
    proofs[needed.wanted] = proofs[Wanted(pinned, keys)] = pinned


def _signs(key: _Key, signature: GetSignaturesResponse.Signature, digest: str) -> bool:
    message = signature.payload
    if payload_type := signature.payload_type.encode():
        # The pre-authentication encoding of DSSE.
        message = b"DSSEv1 %d %b %d %b" % (len(payload_type), payload_type, len(message), message)
    try:
        signed = base64.b64decode(signature.signature, validate=True)
        if isinstance(key, ec.EllipticCurvePublicKey):
            key.verify(signed, message, ec.ECDSA(hashes.SHA256()))
        elif isinstance(key, rsa.RSAPublicKey):
            key.verify(signed, message, padding.PKCS1v15(), hashes.SHA256())
        else:
            key.verify(signed, message)
        return digest in _signed_digests(signature)
    except InvalidSignature, ValueError, KeyError, TypeError:
        return False


def _signed_digests(signature: GetSignaturesResponse.Signature) -> list[str]:
    document = json.loads(signature.payload)
    if not signature.payload_type:
        return [document["critical"]["image"]["docker-manifest-digest"]]
    # An attestation by the same key, such as a vulnerability report, does not approve the image.
    if signature.payload_type != _IN_TOTO or document["predicateType"] != COSIGN_PREDICATE:
        return []
    return [f"sha256:{subject['digest']['sha256']}" for subject in document["subject"]]


def load_key(pem: bytes) -> _Key:
    """Raises InvalidArgument."""
    try:
        key = serialization.load_pem_public_key(pem)
    except ValueError:
        key = None
    if not isinstance(key, _Key):
        raise InvalidArgument("invalid key for signatures: a public key as PEM is needed (ECDSA, RSA or Ed25519)")
    return key


def check_required(spec: ClusterSpec) -> None:
    """Raises InvalidArgument unless the key of each required signature can be loaded."""
    for one in spec.required_signatures:
        load_key(one.public_key)
