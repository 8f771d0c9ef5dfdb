"""A new private key and its certificate signing request (CSR): the key never leaves its owner."""

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from flota.rpc.auth.tokens import key_pem


def create_request() -> tuple[bytes, bytes]:
    """Generate a key, and return the PEM of its CSR and of the key."""
    key = ec.generate_private_key(ec.SECP256R1())
    return _request(key), key_pem(key)


def request_for(pem: bytes) -> bytes:
    """Return the PEM of a CSR for an existing key. Raises ValueError."""
    key = serialization.load_pem_private_key(pem, None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise ValueError("an elliptic curve key is needed")
    return _request(key)


def _request(key: ec.EllipticCurvePrivateKey) -> bytes:
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([])).sign(key, hashes.SHA256())
    return request.public_bytes(serialization.Encoding.PEM)
