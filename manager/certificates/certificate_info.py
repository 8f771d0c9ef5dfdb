"""Reads certificates: names, dates, whether a key matches."""

import base64
from dataclasses import dataclass

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from flota.rpc.auth.site_certificates import host_names, normalized, wildcard_of
from flota.rpc.errors import InvalidArgument

# Prefix of the names of the cluster's own authorities for internal domains.
INTERNAL = "flota internal CA"
# Seconds. A certificate with a shorter lifetime is renewed halfway through, which leaves more time for retries.
_SHORT_LIFE = 10 * 86400.0
# OpenSSL refuses shorter keys.
_LEAST_RSA_BITS = 2048


@dataclass(frozen=True)
class Facts:
    """The parsed properties of a certificate. Times are wall-clock seconds."""

    names: tuple[str, ...]
    begin: float
    end: float
    # The name of the authority that signed it.
    issuer: str = ""
    # The certificate's ARI identifier (RFC 9773, 4.1). Empty if the certificate has no authority key identifier.
    ari_id: str = ""
    # The renewal time that the ACME server suggests (ARI).
    advised_at: float | None = None

    @property
    def life(self) -> float:
        """Seconds of validity."""
        return self.end - self.begin

    @property
    def renew_at(self) -> float:
        """The renewal time. A suggested time within the last tenth of the lifetime is ignored."""
        if self.advised_at is not None and self.advised_at <= self.end - self.life / 10:
            return self.advised_at
        return self.begin + self.life * (1 / 2 if self.life < _SHORT_LIFE else 2 / 3)

    @property
    def is_internal(self) -> bool:
        """Whether the cluster's internal CA signed the certificate."""
        return self.issuer.startswith(f"CN={INTERNAL}")

    def covers(self, host: str) -> bool:
        """Whether the certificate is valid for the host."""
        return host in self.names or wildcard_of(host) in self.names


def read(pem: bytes) -> Facts:
    """Parse the first certificate in `pem`, which must also contain its private key. Raises InvalidArgument."""
    text = normalized(pem)
    try:
        certificate = x509.load_pem_x509_certificates(text)[0]
        names, public_key = host_names(text), certificate.public_key()
    except (ValueError, UnsupportedAlgorithm, x509.InvalidVersion) as error:
        raise InvalidArgument(f"no PEM certificate found: {error}") from None
    if b"PRIVATE KEY-----" not in text:
        if b"ENCRYPTED" in pem:
            raise InvalidArgument("the private key cannot be read without a password: `openssl pkey` removes it")
        raise InvalidArgument("the certificate's private key is missing: certificate, chain and key belong in one text")
    try:
        # Validating an RSA key's primes would stall the event loop. It is safe to skip: the key signs nothing here.
        private = serialization.load_pem_private_key(text, None, unsafe_skip_rsa_key_validation=True)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise InvalidArgument(f"the private key cannot be read: {error}") from None
    if private.public_key() != public_key:
        raise InvalidArgument("the private key is not the certificate's (the first one in the text is used)")
    if isinstance(public_key, rsa.RSAPublicKey) and public_key.key_size < _LEAST_RSA_BITS:
        needed = f"at least {_LEAST_RSA_BITS} bits are needed"
        raise InvalidArgument.of("size of the RSA key", public_key.key_size, needed)
    if not names:
        raise InvalidArgument("the certificate has no names (subjectAltName)")
    begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    return Facts(names, begin.timestamp(), end.timestamp(), certificate.issuer.rfc4514_string(), _ari_id(certificate))


def _ari_id(certificate: x509.Certificate) -> str:
    try:
        key_id = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except x509.ExtensionNotFound:
        return ""
    if not key_id:
        return ""
    # Encode the serial number as in DER, including a sign bit.
    serial = certificate.serial_number.to_bytes(certificate.serial_number.bit_length() // 8 + 1, signed=True)
    return ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (key_id, serial))
