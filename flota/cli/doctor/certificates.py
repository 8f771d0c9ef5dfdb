"""Checks of the front door's certificates."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from flota.cli.doctor.finding import Finding, failure, ok, warning
from flota.rpc.auth.site_certificates import Summary, warning_time, wildcard_of

if TYPE_CHECKING:
    from flota.v1.control_pb2 import ListRoutesResponse

_TOPIC = "front door"
_CURE = "store a new one with the label flota.front-door=certificate, or see why ACME fails: flota service ps"
_HOSTS_SHOWN = 3


def expiry(certificates: Iterable[ListRoutesResponse.Certificate], now: float) -> Iterator[Finding]:
    """Hosts whose last certificate has expired, expires soon, or is not valid yet."""
    certificates = sorted(certificates, key=lambda one: (one.expires_at.seconds, one.secret))
    fine = []
    for one in certificates:
        begin, end, hosts = one.valid_from.seconds, one.expires_at.seconds, one.needed_for
        more = f" and {len(hosts) - _HOSTS_SHOWN} more" if len(hosts) > _HOSTS_SHOWN else ""
        subject = f"the certificate {one.secret} for {', '.join(hosts[:_HOSTS_SHOWN])}{more}"
        if not hosts:
            if end <= now:
                text = f"the certificate {one.secret} expired on {_date(end)}; no route needs it"
                yield warning(_TOPIC, text, f"flota secret rm {one.secret}")
        elif end <= now:
            yield failure(_TOPIC, f"{subject} expired on {_date(end)}", _CURE)
        elif now >= warning_time(Summary((), begin, end)):
            yield warning(_TOPIC, f"{subject} expires on {_date(end)}", _CURE)
        elif now < begin and not any(_is_forerunner(other, one, now) for other in certificates):
            yield failure(_TOPIC, f"{subject} is not valid before {_date(begin)}", _CURE)
        else:
            fine.append(end)
    if fine:
        yield ok(_TOPIC, f"valid certificates: {len(fine)}, all until at least {_date(fine[0])}")


def _is_forerunner(other: ListRoutesResponse.Certificate, one: ListRoutesResponse.Certificate, now: float) -> bool:
    covers = any(name in other.names for host in one.needed_for for name in (host, wildcard_of(host)))
    return covers and other.valid_from.seconds <= now < other.expires_at.seconds


def _date(at: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(at))
