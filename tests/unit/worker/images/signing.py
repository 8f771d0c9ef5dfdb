"""Image signatures in the format of `cosign sign --key`."""

import base64
import json
from collections.abc import Iterator

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.unit.worker.images.making import MANIFEST, sha256


class SigningKey:
    """A key pair that signs images."""

    def __init__(self) -> None:
        self._key = ec.generate_private_key(ec.SECP256R1())
        form = serialization.PublicFormat.SubjectPublicKeyInfo
        self.public = self._key.public_key().public_bytes(serialization.Encoding.PEM, form)

    def sign(self, digest: str, name: str = "") -> tuple[bytes, str]:
        """Return the signed payload and its base64 signature."""
        critical = {
            "identity": {"docker-reference": name},
            "image": {"docker-manifest-digest": digest},
            "type": "cosign container image signature",
        }
        payload = json.dumps({"critical": critical, "optional": None}).encode()
        return payload, base64.b64encode(self._key.sign(payload, ec.ECDSA(hashes.SHA256()))).decode()

    def bundle(self, digest: str, predicate: str) -> bytes:
        """Return a Sigstore bundle with a signed statement about the digest."""
        payload = json.dumps({"subject": [{"digest": {"sha256": digest[7:]}}], "predicateType": predicate})
        kind = "application/vnd.in-toto+json"
        signed = self._key.sign(f"DSSEv1 28 {kind} {len(payload)} {payload}".encode(), ec.ECDSA(hashes.SHA256()))
        envelope = {"payload": base64.b64encode(payload.encode()).decode(), "payloadType": kind}
        return json.dumps(
            {"dsseEnvelope": envelope | {"signatures": [{"sig": base64.b64encode(signed).decode()}]}}
        ).encode()


class Signatures:
    """The OCI artifact that holds an image's signatures."""

    def __init__(self, *signed: tuple[bytes, str]) -> None:
        self._payloads = [payload for payload, _ in signed]
        self._configuration = b"{}"
        layers = [
            {
                "mediaType": "application/vnd.dev.cosign.simplesigning.v1+json",
                "digest": sha256(payload),
                "size": len(payload),
                "annotations": {"dev.cosignproject.cosign/signature": signature},
            }
            for payload, signature in signed
        ]
        config = {
            "mediaType": "application/vnd.oci.image.config.v1+json",
            "digest": sha256(self._configuration),
            "size": len(self._configuration),
        }
        self.manifest = json.dumps(
            {"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": layers}
        ).encode()

    def blobs(self) -> Iterator[bytes]:
        yield self.manifest
        yield self._configuration
        yield from self._payloads
