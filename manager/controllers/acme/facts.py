"""Reads certificates: names, dates, whether a key matches."""

from dataclasses import dataclass

from cryptography import x509
from cryptography.hazmat.primitives import serialization

from flota.rpc.errors import InvalidArgument

_MARK = b"-----BEGIN "
# Prefix of the names of the cluster's own authorities for internal domains.
INTERNAL = "flota internal CA"
# Fraction of its lifetime after which a certificate is renewed.
_RENEWED = 2 / 3


@dataclass(frozen=True)
class Facts:
    """Of one certificate; times are wall seconds."""

    names: tuple[str, ...]
    begin: float
    end: float
    # The name of the authority that signed it.
    issuer: str = ""

    @property
    def renew_at(self) -> float:
        """When to renew it."""
        return self.begin + (self.end - self.begin) * _RENEWED

    @property
    def is_internal(self) -> bool:
        """Whether the cluster's own authority signed it."""
        return self.issuer.startswith(f"CN={INTERNAL}")

    def covers(self, host: str) -> bool:
        """Whether the certificate is valid for the host."""
        return host in self.names or f"*.{host.partition('.')[2]}" in self.names


def read(pem: bytes) -> Facts:
    """Of the first certificate in `pem`, which also has the key. Raises InvalidArgument."""
    try:
        certificate = x509.load_pem_x509_certificates(pem)[0]
    except ValueError as error:
        raise InvalidArgument(f"no PEM certificate found: {error}") from None
    key = next((part for part in pem.split(_MARK) if part.partition(b"-----")[0].endswith(b"PRIVATE KEY")), None)
    if key is None:
        raise InvalidArgument("the certificate's private key is missing: certificate, chain and key belong in one text")
    try:
        private = serialization.load_pem_private_key(_MARK + key, None)
    except (ValueError, TypeError) as error:
        raise InvalidArgument(f"the private key cannot be read without a password: {error}") from None
    if private.public_key() != certificate.public_key():
        raise InvalidArgument("the private key is not the certificate's (the first one in the text is used)")
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        raise InvalidArgument("the certificate has no names (subjectAltName)") from None
    begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return Facts(
        tuple(names.get_values_for_type(x509.DNSName)),
        begin.timestamp(),
        end.timestamp(),
        certificate.issuer.rfc4514_string(),
    )
