"""Replaces the TLS configuration of a running server without crashing its process.

gRPC calls a fetcher under a lock before each handshake, and the handshake takes its reference to the configuration only
after that lock is released (ssl_security_connector.cc). If the next fetch replaces the configuration in between, the
earlier handshake uses freed memory. Python cannot see when the reference is taken, so the fetcher allows time for it.
"""

import math
import time
from collections.abc import Callable
from typing import NamedTuple

import grpc

# Seconds. A handshake needs microseconds, unless its thread has to wait for a processor.
REPLACEMENT_DELAY = 0.1


class ServerKeys(NamedTuple):
    """A server's key and certificate, and the authorities of the clients that it accepts, as PEM."""

    key: bytes
    certificate: bytes
    roots: bytes


class CertificateFetcher:
    """The callback of grpc.dynamic_ssl_server_credentials. gRPC calls it on its own threads, one at a time."""

    def __init__(self, read: Callable[[], ServerKeys]) -> None:
        self._read = read
        self._served = read()
        self._fetched_at = -math.inf

    def current(self) -> grpc.ServerCertificateConfiguration:
        key, certificate, roots = self._served
        return grpc.ssl_server_certificate_configuration([(key, certificate)], roots)

    def __call__(self) -> grpc.ServerCertificateConfiguration | None:
        """Return None if the configuration is unchanged."""
        keys = self._read()
        has_changed, self._served = keys != self._served, keys
        if has_changed:
            time.sleep(max(0, self._fetched_at + REPLACEMENT_DELAY - time.monotonic()))
        self._fetched_at = time.monotonic()
        return self.current() if has_changed else None
