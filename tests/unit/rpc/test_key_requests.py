"""A certificate signing request for a key that already exists."""

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519

from flota.rpc.auth.key_requests import create_request, request_for
from flota.rpc.auth.tokens import key_pem


def test_a_second_request_is_for_the_same_key():
    first, key = create_request()
    assert x509.load_pem_x509_csr(request_for(key)).public_key() == x509.load_pem_x509_csr(first).public_key()


def test_a_key_of_another_type_is_refused():
    with pytest.raises(ValueError, match="an elliptic curve key is needed"):
        request_for(key_pem(ed25519.Ed25519PrivateKey.generate()))
