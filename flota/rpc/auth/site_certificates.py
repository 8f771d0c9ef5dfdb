"""The certificates that the front door shows to visitors: their text, and which of several a host gets. Pure.

`cryptography` is imported on first use, since most commands need none of it.
"""

import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from typing import Generic, Protocol, TypeVar

from flota.rpc.auth.x509_facts import dns_names

_BLOCK = re.compile(rb"-----BEGIN (CERTIFICATE|(?:RSA |EC )?PRIVATE KEY)-----([^-]*)-----END \1-----")
_NAME = re.compile(r"(\*\.)?[a-z0-9_][a-z0-9_.-]{0,252}")
# Seconds before its end at which a certificate gives way to another one: loading that takes a moment.
HANDOVER = 10.0
_MAX_WARNING = 21 * 86400.0


class Dated(Protocol):
    """A certificate's host names, and its validity in wall seconds."""

    @property
    def names(self) -> tuple[str, ...]: ...
    @property
    def begin(self) -> float: ...
    @property
    def end(self) -> float: ...


C = TypeVar("C", bound=Dated)


@dataclass(frozen=True)
class Summary:
    """A certificate without its text. `key_type` tells RSA from ECDSA."""

    names: tuple[str, ...]
    begin: float
    end: float
    key_type: str = ""


class ByHost(Generic[C]):
    """Finds the certificates for a host without looking at all others."""

    def __init__(self, certificates: Iterable[C]) -> None:
        self.named: dict[str, list[C]] = defaultdict(list)
        for certificate in certificates:
            for name in certificate.names:
                self.named[name].append(certificate)

    def covering(self, host: str) -> list[C]:
        """Those for the host itself, and for its wildcard."""
        return [one for name in dict.fromkeys((host, wildcard_of(host))) for one in self.named.get(name, ())]


def wildcard_of(host: str) -> str:
    """The wildcard that covers a host; it stands for one label."""
    return f"*.{host.partition('.')[2]}"


def is_valid(certificate: Dated, now: float) -> bool:
    """Whether its dates allow it."""
    return certificate.begin <= now < certificate.end


def preference(certificate: Dated, host: str, now: float) -> tuple[bool, bool, bool, float]:
    """Visitors get the greatest: a valid one, then one for the host itself, then the one that lasts longest."""
    valid = is_valid(certificate, now)
    return valid and now < certificate.end - HANDOVER, valid, host in certificate.names, certificate.end


def warning_time(certificate: Dated) -> float:
    """From when on users are told of its end. Automatic renewal is due well before. The alert rule does the same."""
    return certificate.end - min((certificate.end - certificate.begin) / 4, _MAX_WARNING)


def normalized(pem: bytes) -> bytes:
    """The certificates and the first key as OpenSSL reads them, whatever the line breaks and the text around them."""
    chain, keys = list[bytes](), list[bytes]()
    for label, body in _BLOCK.findall(pem):
        data = b"".join(body.split())
        lines = b"".join(data[at : at + 64] + b"\n" for at in range(0, len(data), 64))
        block = b"-----BEGIN %b-----\n%b-----END %b-----\n" % (label, lines, label)
        (chain if label == b"CERTIFICATE" else keys).append(block)
    return b"".join(chain + keys[:1])


def host_names(pem: bytes) -> tuple[str, ...]:
    """The first certificate's names in lower case, without those that no host can have. Raises ValueError."""
    return tuple(dict.fromkeys(filter(_NAME.fullmatch, map(str.lower, dns_names(pem)))))


@lru_cache(maxsize=4096)
def summary(pem: bytes) -> Summary | None:
    """Of the first certificate; None if it cannot be read or names no host."""
    from cryptography import x509

    text = normalized(pem)
    try:
        names, certificate = host_names(text), x509.load_pem_x509_certificate(text)
        begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    except ValueError:
        return None
    key_type = certificate.public_key_algorithm_oid.dotted_string
    return Summary(names, begin.timestamp(), end.timestamp(), key_type) if names else None
