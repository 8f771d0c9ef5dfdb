"""Sigstore bundles at a registry that has the referrers API."""

import json
from contextlib import nullcontext

import pytest

from flota.manager.operations.images.signatures import Unproven, Wanted, prove
from flota.rpc.errors import InvalidArgument
from flota.specs.rules.images import COSIGN_PREDICATE
from tests.unit.worker.images.making import sha256
from tests.unit.worker.images.nodes import cluster  # noqa: F401
from tests.unit.worker.images.odd_registry import odd_registry
from tests.unit.worker.images.signing import SigningKey

pytestmark = pytest.mark.needs("root")
DIGEST, BUNDLE = sha256(b"image"), "application/vnd.dev.sigstore.bundle.v0.3+json"


@pytest.mark.parametrize(
    ("subject", "predicate", "is_valid"),
    [(DIGEST, COSIGN_PREDICATE, True), (sha256(b"other"), COSIGN_PREDICATE, False), (DIGEST, "a-report", False)],
)
async def test_only_a_signature_of_this_image_counts(cluster, subject, predicate, is_valid):  # noqa: F811
    store, key = await cluster.node("n1", "127.0.0.11"), SigningKey()
    bundle = key.bundle(subject, predicate)
    manifest = json.dumps({"layers": [{"mediaType": BUNDLE, "digest": sha256(bundle), "size": len(bundle)}]}).encode()
    listed = [7, {"digest": sha256(b"deleted")}, {"artifactType": BUNDLE, "digest": sha256(manifest)}]
    documents = {
        f"/v2/app/referrers/{DIGEST}": json.dumps({"manifests": listed}).encode(),
        f"/v2/app/manifests/{sha256(manifest)}": manifest,
        f"/v2/app/blobs/{sha256(bundle)}": bundle,
    }
    with odd_registry() as registry:
        registry.before = lambda request: request.path in documents and request.reply(200, documents[request.path])
        with nullcontext() if is_valid else pytest.raises(InvalidArgument, match="no signature by a key"):
            await prove(Unproven(Wanted(f"{registry.address}/app@{DIGEST}", (key.public,)), ""), store.signatures, {})
