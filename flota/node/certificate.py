"""Checks the validity period of this node's certificate and explains problems.

The explanation is computed from the current clock, and distinguishes a wrong clock from a node that was offline for too
long.
"""

import datetime
from dataclasses import dataclass
from time import monotonic

from cryptography import x509

from flota.manager.ca.clocks import clocks_differ


def now() -> datetime.datetime:
    """Return this machine's current time."""
    return datetime.datetime.now(datetime.UTC)


@dataclass(frozen=True)
class OtherClock:
    """A reading of a manager's clock, and the local monotonic time at which it was received."""

    address: str
    reading: datetime.datetime
    received_at: float

    def now(self) -> datetime.datetime:
        """Estimate the manager's current time."""
        return self.reading + datetime.timedelta(seconds=monotonic() - self.received_at)


def is_good(certificate: x509.Certificate, now: datetime.datetime) -> bool:
    """Whether the certificate is valid at the time `now`."""
    return certificate.not_valid_before_utc <= now <= certificate.not_valid_after_utc


def problem(
    certificate: x509.Certificate, now: datetime.datetime, other: OtherClock | None = None, signing_error: str = ""
) -> str:
    """Describe a certificate's validity problem and its remedy. Return "" if the certificate is valid.

    `other` is a manager's clock, if one was reachable. `signing_error` is why a manager could not renew its own
    certificate.
    """
    if is_good(certificate, now):
        return ""
    if other is not None and is_good(certificate, other.now()):
        return clocks_differ(now, other.now(), other.address)
    begin, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    if now < begin:
        return (
            f"this node's certificate is good from {begin:%F %T} UTC on, and its clock says {now:%F %T}: set it right"
        )
    message = f"this node's certificate was good until {end:%F %T} UTC, and its clock says {now:%F %T}"
    if signing_error:
        return f"{message}: this manager cannot sign another one ({signing_error})"
    doubt = "" if other is not None else "if that is right, "
    return f"{message}: {doubt}run flota swarm leave, then what flota swarm join-token worker prints on a manager"
