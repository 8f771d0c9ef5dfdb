"""gRPC must not free a TLS configuration that a handshake is about to use."""

import time

import pytest

from flota.rpc.grpc_workarounds.certificate_fetcher import REPLACEMENT_DELAY, CertificateFetcher, ServerKeys


@pytest.mark.parametrize("field", ServerKeys._fields)
def test_only_a_change_replaces_the_configuration_and_not_straight_after_a_handshake(field):
    keys = ServerKeys(b"key", b"certificate", b"roots")
    fetch = CertificateFetcher(lambda: ServerKeys(*keys))
    before_handshake = time.monotonic()
    assert fetch() is None

    keys = keys._replace(**{field: b"renewed"})
    assert fetch() is not None
    assert time.monotonic() >= before_handshake + REPLACEMENT_DELAY
    assert fetch() is None
